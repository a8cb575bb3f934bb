"""Chooses the memory limits of an imported nnU-Net ensemble from the median scan of its training set."""

from __future__ import annotations

import math
from collections.abc import Mapping

from ensemble_operator.manifests.resources import MIB, PROCESSES_BYTES, TORCH_BYTES, compute_body_bytes
from ensemble_runtime.config import IN_FLIGHT, Serving
from ensemble_runtime.config.sizes import GPU_CELL_BYTES, MAX_ARENA_BYTES
from ensemble_runtime.integrations.nnunet.memory import NetworkSize, ScanSize, estimate_scan_bytes
from ensemble_runtime.integrations.nnunet.schema import NnUNetModel
from ensemblectl.importing.init.decisions import Decisions

_GIB = 2**30
_SIZE_MARGIN = 3
"""The memory admits scans of this multiple of the median size, unless that takes more than `_AMPLE_SCAN_MIB`."""
_MIN_SCAN_MIB = 4096
_AMPLE_SCAN_MIB = 9728
"""With this much, the pod for a CT of 512 x 512 x 300 with 14 classes stays within 20 GiB."""
_MIN_BODY_MIB = 256
_MAX_BODY_MIB = 4096
_WORKERS_BYTES = 2 * 800 * MIB
"""About the memory of the two default transform workers, with nnU-Net and torch. A pod requests what was profiled."""


def choose_scan_memory(model: NnUNetModel, network: NetworkSize, decisions: Decisions) -> int:
    """Return `totalScanMemoryMib`. It admits at least a median scan, with any spacing and all outputs."""
    voxels = _count_median_voxels(model)
    file_bytes = 2 * network.channels * voxels  # 16-bit voxels without compression
    scan = ScanSize(voxels, _count_resampled_voxels(model), file_bytes, has_resampled_slices=True)
    median_mib = math.ceil(estimate_scan_bytes(scan, network, needs_probabilities=True) / MIB)
    total_mib = max(_MIN_SCAN_MIB, median_mib, min(_SIZE_MARGIN * median_mib, _AMPLE_SCAN_MIB))
    decisions.add_detail(
        f"the scans in progress share {total_mib:,} MiB, and one with the median {voxels:,} voxels needs up to "
        f"{median_mib:,} MiB; for larger scans, or for more at a time, raise `totalScanMemoryMib`"
    )
    return total_mib


def choose_body_mib(model: NnUNetModel) -> int:
    """Return `serving.maxBodyMib`. It admits one and a half median scans of 16-bit voxels, without compression."""
    body_mib = 3 * len(model.channel_names) * _count_median_voxels(model) // MIB
    return min(max(_MIN_BODY_MIB, body_mib), _MAX_BODY_MIB)


def describe_pod_memory(network: NetworkSize, folds: int, scan_memory_mib: int, serving: Mapping[str, object]) -> str:
    """Describe what `manifests.resources.compute_resources` will request, as far as it is known without profiles."""
    settings = Serving.model_validate(serving)
    row_bytes = 4 * network.patch_voxels * (network.channels + (folds + 1) * network.heads)
    arena_bytes = settings.queue_rows * row_bytes if settings.queue_rows else MAX_ARENA_BYTES
    parts = {
        "scans": scan_memory_mib * MIB,
        "request bodies": compute_body_bytes(settings.max_body_mib, has_transforms=True),
        "shared memory": arena_bytes,
        "the GPU's process": GPU_CELL_BYTES + IN_FLIGHT * row_bytes,
        "the other processes": PROCESSES_BYTES + TORCH_BYTES + _WORKERS_BYTES,
    }
    listed = ", ".join(f"{size / _GIB:.1f} for {name}" for name, size in parts.items())
    return (
        f"with one GPU, a pod requests about {sum(parts.values()) / _GIB:.1f} GiB of memory in total: {listed}; on "
        "CPUs, the profiled memory of each fold replaces that of the GPU's process"
    )


def _count_median_voxels(model: NnUNetModel) -> int:
    return int(math.prod(model.plans["original_median_shape_after_transp"]))


def _count_resampled_voxels(model: NnUNetModel) -> int:
    """Return the voxels of a median scan at the model's spacing. A 2-D model keeps its slices."""
    original = model.plans["original_median_shape_after_transp"]
    resampled = model.resolve_configuration().get("median_image_size_in_voxels", original)
    return int(math.prod([*original[: -len(resampled)], *resampled]))
