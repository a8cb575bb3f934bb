"""The declaration of a transform: its options, and the tensors that it presents to clients.

A transform has two halves. Its `TransformOptions` import no numpy, so that the operator can validate a manifest and
derive the request signature. Its `transforms.base.Transform` runs in the worker processes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal, Self, cast

from pydantic import StringConstraints, model_validator

from ensemble_runtime.config.base import ColumnType, Schema, optional
from ensemble_runtime.config.member import TensorSpec

MAX_JSON_ONLY_KEYS = 64

_MediaType = Annotated[str, StringConstraints(pattern=r"^[a-z]+/[a-z0-9.+*-]+$", max_length=128)]


def format_member_output(output: str, member: str) -> str:
    """Return the name of one member's own values of an output, as requests and transforms spell it."""
    return f"{output}@{member}"


def is_member_output(name: str) -> bool:
    """Return whether a name is a result of `format_member_output`."""
    return "@" in name


class ItemSpec(TensorSpec):
    """One input or output of an item, without the batch axis. It is not stored in rows, so it may be large."""

    media_types: tuple[_MediaType, ...] | None = optional(
        "The value is a file of one of these types. With a datatype other than BYTES, an input may also be the "
        "tensor. `serving.maxBodyMib` limits the size of a file.",
        min_length=1,
        max_length=16,
    )
    on_request: bool | None = optional("For an output: it is computed only if a request names it.")
    encoding: Literal["JSON"] | None = optional(
        "Each element is the text of a JSON value, such as a list of objects. `:predict` and `/invocations` take and "
        "return the value itself. An input needs Text columns, and an output the datatype BYTES and the shape []."
    )
    nullable_text: bool | None = optional(
        "For an output with `encoding`: its values are strings or null, which CSV and Parquet hold without quotes."
    )
    json_only_keys: tuple[str, ...] | None = optional(
        "For an input: keys that saved functions read, and that no tensor holds. A table with one is rejected.",
        min_length=1,
        max_length=MAX_JSON_ONLY_KEYS,
    )

    @model_validator(mode="after")
    def _check_encoding(self) -> Self:
        has_text_columns = len(self.shape) == 1 and set(self.column_types or ()) == {ColumnType.TEXT}
        holds_texts = self.text and not self.media_types and (has_text_columns or not self.shape)
        if self.is_json and not holds_texts:
            raise ValueError("`encoding`: expected the datatype BYTES, with Text columns or the shape []; remove it")
        return self

    @classmethod
    def from_tensor(cls, spec: TensorSpec) -> Self:
        """Return the spec of an item that is one row of a tensor."""
        return cast(Self, cls.model_construct(spec.model_fields_set, **dict(spec)))

    @property
    def is_json(self) -> bool:
        """Whether each element is the text of a JSON value."""
        return self.encoding is not None

    @property
    def is_file(self) -> bool:
        """Whether the value is always a file."""
        return self.media_types is not None and self.text


@dataclass(frozen=True, slots=True)
class ItemSignature:
    """The inputs and outputs of one item, at one point between the request and the members."""

    inputs: tuple[ItemSpec, ...]
    outputs: tuple[ItemSpec, ...]

    @property
    def default_outputs(self) -> frozenset[str]:
        """The names of the outputs that a request gets if it names none."""
        return frozenset(spec.name for spec in self.outputs if not spec.on_request)


class TransformOptions(Schema):
    """The `options` of one type of transform. A subclass adds its options as fields.

    A built-in is a subclass in a module of this package. A plug-in registers its subclass under `type_name` in the
    entry-point group ``ensembles.transforms``.
    """

    type_name: ClassVar[str]
    """The value of `type` in a manifest."""
    implementation: ClassVar[str]
    """The `Transform` class, as ``package.module:Class``. Only processes that run it import it."""
    required_files: ClassVar[tuple[str, ...]] = ()
    """The keys that `files` must have."""
    optional_files: ClassVar[tuple[str, ...]] = ()
    """The other keys that `files` may have."""
    pickled_files: ClassVar[tuple[str, ...]] = ()
    """The keys of the files that are pickles. A manifest with one of them needs `allowPickle`."""
    runs_code: ClassVar[bool] = False
    """Whether a file is a program. A manifest then needs `allowCode`, and a cluster `allowCustomCode`."""
    extra: ClassVar[str | None] = None
    """The extra of ensemblectl that installs the transform's libraries."""
    preload: ClassVar[tuple[str, ...]] = ()
    """Modules that the fork server imports, so that transform workers share them with CPU members."""
    has_expensive_calls: ClassVar[bool] = False
    """Whether a call of a `BatchTransform` takes milliseconds even for one row. Requests then wait to share it."""
    collected_rows: ClassVar[int] = 64
    """With `has_expensive_calls`: the rows that spread the fixed costs of a call, and that therefore wait no longer."""
    estimates_later_transforms: ClassVar[bool] = False
    """Whether its limits bound the work of the later transforms, so that `estimate_item_bytes` includes theirs."""

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """Return the signature of this transform's items, given that of its parts. This is a pure function.

        Raises:
            ValueError: The transform cannot produce these inputs, or cannot merge these outputs.
        """
        return parts

    def estimate_item_bytes(self, parts: ItemSignature) -> int:
        """Return the memory for the largest item that the limits accept. A pod requests it for each worker."""
        return 0

    @property
    def memory_budget_bytes(self) -> int | None:
        """The memory that all items in progress in a gateway's workers share, if items are admitted by their memory.

        Only the first transform's budget counts, and it must not be batched. It then implements
        `Transform.estimate_memory`, and a pod requests the budget in place of any `estimate_item_bytes`.
        """
        return None

    @property
    def is_batched(self) -> bool:
        """Whether the implementation is a `BatchTransform`."""
        return False

    @property
    def names_members(self) -> bool:
        """Whether the implementation reads `context.members`. A change of `shadow` then restarts the server."""
        return self.reads_members

    @property
    def reads_members(self) -> bool:
        """Whether the outputs of every part include each member's own, as ``OUTPUT@MEMBER``."""
        return False

    def returns_members(self, parts: ItemSignature) -> bool:
        """Return whether the result of an item has each ``OUTPUT@MEMBER`` that is wanted.

        If that holds for all transforms, requests can ask for the members' outputs and their disagreement.
        """
        return self.keeps_outputs(parts)

    def keeps_outputs(self, parts: ItemSignature) -> bool:
        """Return whether an item is always one part, and its result is that part's outputs, unchanged.

        If all transforms keep the outputs, the server does not call them to merge.
        """
        return False
