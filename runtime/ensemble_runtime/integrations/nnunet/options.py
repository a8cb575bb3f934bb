"""The options of the transform that turns scans into the input of nnU-Net's networks, and their logits into masks."""

from __future__ import annotations

from typing import Literal

from pydantic import Field

from ensemble_runtime.config.base import Datatype, optional
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.integrations.nnunet.formats import FORMATS, IMAGE_ENDINGS, list_input_endings
from ensemble_runtime.integrations.nnunet.schema import MASK, PROBABILITIES, UNCERTAINTY, name_image_inputs

PLANS = "plans"
"""The role of the file that `schema.read_model` reads."""
DEFAULT_MAX_VOXELS = 2**27
MAX_VOXELS = 2**32

_COLOR_CHANNELS = (3, 4)


class NnUNetOptions(TransformOptions):
    """Reads scans and writes their masks with nnU-Net's own code. `ensemblectl init` writes this transform."""

    type_name = "NnUNet"
    implementation = "ensemble_runtime.integrations.nnunet.transform:NnUNet"
    required_files = (PLANS,)
    extra = "nnunet"
    estimates_later_transforms = True

    file_ending: Literal[".nii.gz", ".nii", ".nrrd", ".mha", ".gipl", ".png", ".bmp", ".tif"] = Field(
        ".nii.gz", description="The format of the scans and masks. A NIfTI scan may have either ending."
    )
    channels_in_one_file: bool | None = optional(
        "A request has one RGB or RGBA image, and not a file for each channel."
    )
    postprocessing: bool = Field(True, description="Apply the postprocessing that nnU-Net saved, if there is any.")
    max_voxels: int = Field(
        DEFAULT_MAX_VOXELS, ge=1, le=MAX_VOXELS, description="The most voxels of a scan, also after it is resampled."
    )
    scan_memory_mib: int = Field(
        8192,
        ge=1,
        le=2**24,
        description="Without `totalScanMemoryMib`: the memory that a pod requests for each worker.",
    )
    total_scan_memory_mib: int | None = optional(
        "The memory that the scans in progress share, for each gateway. A scan waits until its part is free, and gets "
        "a 413 if it needs more than all of it.",
        ge=1,
        le=2**24,
    )

    @property
    def memory_budget_bytes(self) -> int | None:
        """See `TransformOptions.memory_budget_bytes`."""
        return None if self.total_scan_memory_mib is None else self.total_scan_memory_mib * 2**20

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
        if self.channels_in_one_file and not can_be_color_image(self.file_ending, channels):
            raise ValueError(
                f"`channelsInOneFile`: got {channels} channels as {self.file_ending}, expected 3 or 4 as "
                f"{' or '.join(IMAGE_ENDINGS)}; remove it"
            )
        names = name_image_inputs(1 if self.channels_in_one_file else channels)
        scan_types = [FORMATS[ending].media_type for ending in list_input_endings(self.file_ending)]
        mask_type = FORMATS[self.file_ending].media_type
        inputs = tuple(_declare_file(name, *scan_types) for name in names)
        outputs = (
            _declare_file(MASK, mask_type),
            _declare_file(PROBABILITIES, "application/zip", on_request=True),
            _declare_file(UNCERTAINTY, mask_type, on_request=True),
        )
        return ItemSignature(inputs, outputs)


def can_be_color_image(file_ending: str, channels: int) -> bool:
    """Return whether nnU-Net reads so many channels from one file."""
    return file_ending in IMAGE_ENDINGS and channels in _COLOR_CHANNELS


def _declare_file(name: str, *media_types: str, on_request: bool | None = None) -> ItemSpec:
    return ItemSpec(name=name, datatype=Datatype.BYTES, shape=(), media_types=media_types, on_request=on_request)
