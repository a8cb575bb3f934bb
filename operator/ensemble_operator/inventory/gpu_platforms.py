"""Reads the driver version and the compute capability of a cluster's GPUs, which decide the runtime image."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from ensemble_operator.api.placement import Placement
from ensemble_operator.inventory.device import Device
from ensemble_operator.inventory.node import NodeRecord
from ensemble_operator.inventory.slices import ResourceSlice
from ensemble_runtime.config.capacity.gpu_support import (
    BUILDS,
    OTHER_VENDORS_NOTE,
    CudaBuild,
    GpuPlatform,
    select_build,
)

_DRIVER_LABELS = ("nvidia.com/cuda.driver-version.major", "nvidia.com/cuda.driver.major")
_CAPABILITIES = {"K80": "3.7", "M60": "5.2", "P100": "6.0", "P4": "6.1", "P40": "6.1", "V100": "7.0", "V100S": "7.0"}
_CAPABILITIES |= {"B200": "10.0", "GB200": "10.0", "B300": "10.3", "GB300": "10.3"}
"""The data center GPUs that the default image does not fully support, for nodes without a capability label."""
_OTHER_VENDORS = {"amd.com/": "AMD", "gpu.intel.com/": "Intel"}


def read_gpu_platform(gpu: Device, node: NodeRecord | None, slices: Iterable[ResourceSlice] = ()) -> GpuPlatform:
    """Return a GPU's platform from its DRA attributes, or else from its node's labels, or else from its type."""
    published = (device for part in slices if part.driver == gpu.driver for device in part.devices)
    attributes = next((x.attributes for x in published if (x.node, x.name) == (gpu.node, gpu.name)), {})
    labels, annotated = (node.labels, node.driver_version) if node else (dict(gpu.awaits), "")
    driver = attributes.get("driverVersion") or next((labels[x] for x in _DRIVER_LABELS if x in labels), annotated)
    major, minor = (labels.get(f"nvidia.com/gpu.compute.{part}") for part in ("major", "minor"))
    known = next((_CAPABILITIES[word] for word in re.split(r"\W", gpu.type.upper()) if word in _CAPABILITIES), "")
    capability = attributes.get("cudaComputeCapability") or (f"{major}.{minor}" if major and minor else known)
    return GpuPlatform.parse(driver, capability)


def list_usable_builds(placement: Placement, installed: tuple[CudaBuild, ...]) -> tuple[CudaBuild, ...]:
    """Return the builds that an ensemble's pods may get. `installed` is empty if GPUs are not matched with images."""
    has_own_image = placement.image is not None
    available = BUILDS if has_own_image and installed else installed
    selected = tuple(build for build in available if build.image == placement.image_variant)
    return selected or installed


def explain_unsupported_gpu(
    gpu_type: str, platform: GpuPlatform, frameworks: Collection[str], builds: Collection[CudaBuild]
) -> str | None:
    """Return why none of the images can run the frameworks on a GPU. Without images, every GPU is accepted."""
    if not builds or select_build([platform], frameworks, builds):
        return None
    reasons = (f"the {build.image} image {build.explain_mismatch(platform, frameworks)}" for build in builds)
    return f"no runtime image supports its {gpu_type}: {', and '.join(reasons)}"


def describe_other_vendors(allocatable: Mapping[str, int]) -> Iterable[str]:
    """Return a note for each vendor other than NVIDIA whose device plugin offers GPUs on a node."""
    notes = []
    for prefix, vendor in _OTHER_VENDORS.items():
        if any(name.startswith(prefix) and count > 0 for name, count in allocatable.items()):
            notes.append(OTHER_VENDORS_NOTE.format(vendor=vendor))
    return notes
