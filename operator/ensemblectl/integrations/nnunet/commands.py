"""The actions of `ensemble-runtime nnunet`, with their requests and results."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.commands.base import Command
from ensemble_runtime.config import Schema


class FoldExportRequest(Schema):
    """The input of `ensemble-runtime nnunet export`."""

    folder: Path
    folds: tuple[str, ...]
    checkpoint: str
    postprocessing: Path | None = None
    destination: Path = Field(description="An existing, empty folder.")


class ExportedFolds(Schema):
    """The result of an export. The destination has `MODEL_FILE`, and an ONNX file named after each member."""

    patch_size: tuple[int, ...]
    heads: int = Field(description="The number of logits for each voxel: one for each label, or for each region.")
    mirror_axes: tuple[int, ...]


class ReferenceRequest(Schema):
    """The input of `ensemble-runtime nnunet predict`, which writes the masks of nnU-Net's own predictor."""

    model: Path
    folds: tuple[str, ...]
    step_size: float
    use_mirroring: bool
    use_postprocessing: bool
    cases: tuple[tuple[Path, ...], ...] = Field(description="The files of each case, in the order of the channels.")
    destination: Path = Field(description="An existing folder.")
    sums_in_fp32: bool = Field(False, description="Add up the logits in FP32, as the server does, and not in FP16.")


class MaskComparisonRequest(Schema):
    """The input of `ensemble-runtime nnunet compare`."""

    model: Path
    pairs: tuple[tuple[Path, Path], ...] = Field(description="Each mask, after its reference.")


class MaskComparison(Schema):
    """The agreement of one mask with its reference."""

    voxels: int
    differing_voxels: int
    has_equal_geometry: bool
    dice: dict[str, float] = Field(description="By label or region. One that neither mask has is left out.")


class ReferenceMask(Schema):
    """The mask that nnU-Net has predicted for one case."""

    mask: Path
    is_mirrored: bool = Field(description="Whether mirroring was requested, and the trainer allows it.")


EXPORT_FOLDS = Command(
    "nnunet export", "export folds", f"{__package__}.export:export_folds", FoldExportRequest, ExportedFolds
)
PREDICT_MASKS = Command(
    "nnunet predict", "run nnU-Net", f"{__package__}.reference:predict_reference_masks", ReferenceRequest, ReferenceMask
)
COMPARE_MASKS = Command(
    "nnunet compare", "compare masks", f"{__package__}.reference:compare_masks", MaskComparisonRequest, MaskComparison
)
