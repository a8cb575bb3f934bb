"""The options of a transform that the user writes as a Python class."""

from __future__ import annotations

from typing import Any

from pydantic import Field

from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions


class PythonOptions(TransformOptions):
    """Runs a subclass of `Transform` from the file `code`: Python source, or a zip archive with ``model.py``."""

    type_name = "Python"
    implementation = "ensemble_runtime.programs.transforms.python:load_user_transform"
    required_files = ("code",)
    runs_code = True

    class_name: str = Field(pattern=r"^[A-Za-z_][A-Za-z0-9_]*$", max_length=128, description="The class in the file.")
    inputs: tuple[ItemSpec, ...] | None = Field(
        None, min_length=1, max_length=64, description="The inputs of an item. Default: those of its parts."
    )
    outputs: tuple[ItemSpec, ...] | None = Field(
        None, min_length=1, max_length=64, description="The outputs of an item. Default: those of its parts."
    )
    batched: bool = Field(False, description="The class is a `BatchTransform`.")
    member_outputs: bool = Field(False, description="The class also gets each member's outputs, as `OUTPUT@MEMBER`.")
    parameters: dict[str, Any] = Field({}, description="Values that the class reads from `self.options.parameters`.")

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """See `TransformOptions.derive_signature`."""
        signature = ItemSignature(self.inputs or parts.inputs, self.outputs or parts.outputs)
        for specs in (signature.inputs, signature.outputs):
            if len({spec.name for spec in specs}) < len(specs):
                raise ValueError("a name appears twice in `inputs` or `outputs`; expected distinct names")
            if self.batched and any(spec.media_types for spec in specs):
                raise ValueError("files differ in size and cannot be batched; remove `batched` or `mediaTypes`")
        return signature

    @property
    def is_batched(self) -> bool:
        """See `TransformOptions.is_batched`."""
        return self.batched

    @property
    def names_members(self) -> bool:
        """See `TransformOptions.names_members`."""
        return self.member_outputs or not self.batched

    @property
    def reads_members(self) -> bool:
        """See `TransformOptions.reads_members`."""
        return self.member_outputs
