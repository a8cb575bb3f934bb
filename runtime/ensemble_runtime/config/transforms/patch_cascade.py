"""The options of the transform that lets a patch exit after one member."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from ensemble_runtime.config.transforms.base import ItemSignature, TransformOptions


class PatchCascadeOptions(TransformOptions):
    """Shows each patch to the first member. If it is confident, the other members and the later flips are skipped."""

    type_name = "PatchCascade"
    implementation = "ensemble_runtime.programs.transforms.patch_cascade:PatchCascade"

    threshold: float = Field(
        gt=0.5,
        lt=1,
        description="A patch exits if, in every voxel, the predicted class has at least this probability. "
        "`ensemblectl evaluate --agreement DICE --write` finds it.",
    )
    activation: Literal["Softmax", "Sigmoid"] = Field(
        "Softmax", description="What turns the logits into probabilities: Sigmoid for overlapping regions."
    )

    @property
    def names_members(self) -> bool:
        """See `TransformOptions.names_members`."""
        return True

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """See `TransformOptions.derive_signature`."""
        if len(parts.outputs) != 1:
            raise ValueError(f"got {len(parts.outputs)} outputs, expected one with the logits")
        (logits,) = parts.outputs
        has_patch_shape = len(logits.shape) >= 3 and all(spec.fixed for spec in (logits, *parts.inputs))
        if not has_patch_shape:
            raise ValueError("expected patches of a fixed shape; put this transform after SlidingWindows")
        if logits.has_probabilities or not logits.datatype.fractions:
            raise ValueError(f"output '{logits.name}' must hold raw logits, classes first; set `kind: Regression`")
        if self.activation == "Softmax" and logits.shape[0] < 2:
            raise ValueError("Softmax needs two or more classes; set `activation: Sigmoid`")
        return parts
