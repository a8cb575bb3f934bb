"""The options of the transform that turns scans into the input of nnU-Net's networks, and their logits into masks."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from ensemble_runtime.config.base import Datatype
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.integrations.nnunet.schema import MASK, PROBABILITIES, UNCERTAINTY, name_image_inputs

PLANS = "plans"
"""The role of the file that `schema.read_model` reads."""
DEFAULT_MAX_VOXELS = 2**27
MAX_VOXELS = 2**32

_GZIP = "application/gzip"
_BINARY = "application/octet-stream"


class NnUNetOptions(TransformOptions):
    """Reads NIfTI scans and writes their masks with nnU-Net's own code. `ensemblectl init` writes this transform."""

    type_name = "NnUNet"
    implementation = "ensemble_runtime.integrations.nnunet.transform:NnUNet"
    required_files = (PLANS,)
    extra = "nnunet"
    estimates_later_transforms = True

    file_ending: Literal[".nii.gz", ".nii"] = Field(".nii.gz", description="The format of the returned masks.")
    postprocessing: bool = Field(True, description="Apply the postprocessing that nnU-Net saved, if there is any.")
    max_voxels: int = Field(
        DEFAULT_MAX_VOXELS, ge=1, le=MAX_VOXELS, description="The most voxels of a scan, also after it is resampled."
    )
    scan_memory_mib: int = Field(
        8192, ge=1, le=2**24, description="The memory that a pod requests for each scan in progress."
    )

    def estimate_item_bytes(self, parts: ItemSignature) -> int:
        """See `TransformOptions.estimate_item_bytes`."""
        return self.scan_memory_mib * 2**20

    def derive_signature(self, parts: ItemSignature) -> ItemSignature:
        """See `TransformOptions.derive_signature`."""
        specs = (*parts.inputs, *parts.outputs)
        is_one_to_one = len(parts.inputs) == 1 and len(parts.outputs) == 1
        if not is_one_to_one or any(spec.shape[1:] != (-1, -1, -1) or spec.shape[0] < 1 for spec in specs):
            raise ValueError(
                "expected one input and one output, each of the shape [channels, -1, -1, -1]; put SlidingWindows "
                "after this transform"
            )
        channels = parts.inputs[0].shape[0]
        nifti = _GZIP if self.file_ending == ".nii.gz" else _BINARY
        inputs = tuple(_declare_file(name, _GZIP, _BINARY) for name in name_image_inputs(channels))
        outputs = (
            _declare_file(MASK, nifti),
            _declare_file(PROBABILITIES, "application/zip", on_request=True),
            _declare_file(UNCERTAINTY, nifti, on_request=True),
        )
        return ItemSignature(inputs, outputs)


def _declare_file(name: str, *media_types: str, on_request: bool | None = None) -> ItemSpec:
    return ItemSpec(name=name, datatype=Datatype.BYTES, shape=(), media_types=media_types, on_request=on_request)
