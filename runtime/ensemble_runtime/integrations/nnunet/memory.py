"""Estimates the peak memory of a scan in a transform worker. `init` sizes pods with it, and the server admits scans.

The figures count the arrays that are alive at the same time in nnU-Net's code and in ours.
`tests/integration/integrations/nnunet/test_scan_memory.py` compares them with measurements.
"""

from __future__ import annotations

from dataclasses import dataclass

_FP16 = 2
_FP32 = 4
_FP64 = 8
_RESAMPLER_BYTES = 32
"""For each voxel: FP64 copies of one channel before and after resampling, and the coefficients of its spline."""
_SLICE_RESAMPLER_BYTES = 76
"""The same if nnU-Net resamples thick slices separately. It then holds the coordinates of each voxel twice."""
_POSTPROCESSING_BYTES = 32
"""For each voxel: the mask with its connected components, or the terms of the entropy."""
_PATCHES = 4
"""The logits of this many patches are being summed or blended."""
_OTHER_BYTES = 64 * 2**20


@dataclass(frozen=True)
class NetworkSize:
    """The size of a patch and of its logits."""

    channels: int
    heads: int
    patch_voxels: int


@dataclass(frozen=True)
class ScanSize:
    """The size of a scan before it is cropped."""

    voxels: int
    resampled_voxels: int
    """At the model's spacing."""
    file_bytes: int
    has_resampled_slices: bool
    """Whether nnU-Net changes the number of its thick slices, in a separate step."""


def estimate_scan_bytes(scan: ScanSize, network: NetworkSize, *, needs_probabilities: bool) -> int:
    """Return an upper bound of the memory for one scan, which is that of its largest step."""
    voxels = max(scan.voxels, scan.resampled_voxels)
    resampler = voxels * (_SLICE_RESAMPLER_BYTES if scan.has_resampled_slices else _RESAMPLER_BYTES)
    volume = voxels * network.channels * _FP32

    # The scan, nnU-Net's copy, the resampler's FP64 copy, and the masks for cropping.
    preprocessing = voxels * (network.channels * (2 * _FP32 + _FP64) + 8) + resampler
    # The blended logits, while they are rounded to FP16.
    blending = scan.resampled_voxels * network.heads * (_FP32 + _FP16)
    # Each label's logits are freed once they are resampled.
    resampling = voxels * (network.heads + 1) * _FP16 + resampler
    if needs_probabilities:
        # nnU-Net copies them to undo the cropping, and later their file is about as large as they are.
        probabilities = scan.voxels * network.heads * _FP32
        export = probabilities + max(probabilities + scan.voxels * _FP32, scan.voxels * _POSTPROCESSING_BYTES)
    else:
        export = scan.voxels * _POSTPROCESSING_BYTES

    patches = _PATCHES * network.patch_voxels * network.heads * _FP32
    return max(preprocessing, blending, resampling, export) + volume + patches + scan.file_bytes + _OTHER_BYTES
