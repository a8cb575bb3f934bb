"""The drivers and GPUs that each CUDA build supports. Tests compare the kernels with the locked wheels."""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from ensemble_runtime.config.formats import format_info, source_info
from ensemble_runtime.config.member import Member
from ensemble_runtime.util.installation import suggest_extras

FRAMEWORKS = {"onnx": "ONNX Runtime", "torch": "torch"}
"""The libraries that compute on GPUs, by the prefix of their engines' names."""
OTHER_VENDORS_NOTE = "{vendor} GPUs are not supported; members run on NVIDIA GPUs or on CPUs"


@dataclass(frozen=True, slots=True)
class GpuPlatform:
    """The properties of a GPU that decide which CUDA build runs on it. Unknown ones are None."""

    driver: int | None = None
    """The driver's major version."""
    capability: tuple[int, int] | None = None
    """The compute capability."""

    @classmethod
    def parse(cls, driver: str, capability: str) -> GpuPlatform:
        """Parse versions such as 580.82.07 and 8.6. A malformed version counts as unknown."""
        major, parts = re.match(r"[1-9]\d{2}\b", driver), re.match(r"([1-9]\d?)\.(\d)\b", capability)
        return cls(int(major[0]) if major else None, (int(parts[1]), int(parts[2])) if parts else None)


@dataclass(frozen=True, slots=True)
class CudaBuild:
    """A set of libraries for one major version of CUDA, as an image or an extra installs it."""

    image: str
    extra: str
    cuda: int
    min_driver: int
    kernels: Mapping[str, str] = field(hash=False)
    """The architectures of each framework on x86-64: sm_N for machine code, and compute_N for PTX."""

    def explain_mismatch(self, platform: GpuPlatform, frameworks: Collection[str]) -> str | None:
        """Return why these frameworks cannot run on a GPU, or None unless that is known."""
        if platform.driver is not None and platform.driver < self.min_driver:
            return f"needs driver {self.min_driver} or later, got {platform.driver}"
        for name in sorted(frameworks):
            if platform.capability and not any(_can_run(x, platform.capability) for x in self.kernels[name].split()):
                major, minor = platform.capability
                return f"has no {FRAMEWORKS[name]} kernels for compute capability {major}.{minor}"
        return None


BUILDS = (
    CudaBuild(
        "full",
        "gpu",
        cuda=13,
        min_driver=580,
        kernels={"onnx": "sm_75 sm_80 sm_86 sm_89 sm_90a sm_120a", "torch": "sm_75 sm_80 sm_86 sm_90 sm_100 sm_120"},
    ),
    CudaBuild(
        "cuda12",
        "gpu-cuda12",
        cuda=12,
        min_driver=525,
        kernels={
            "onnx": "sm_60 sm_70 sm_75 sm_80 sm_86 sm_90a compute_90",
            "torch": "sm_70 sm_75 sm_80 sm_86 sm_90 sm_100 sm_120",
        },
    ),
)
"""The builds in order of preference."""


def _can_run(architecture: str, capability: tuple[int, int]) -> bool:
    """Return whether code runs on a GPU: machine code on later minor versions too, and PTX on all later ones."""
    kind, _, number = architecture.partition("_")
    built = divmod(int(number.removesuffix("a")), 10)
    if number.endswith("a"):  # architecture-specific
        return built == capability
    return built <= capability and (kind == "compute" or built[0] == capability[0])


def select_build(
    platforms: Collection[GpuPlatform], frameworks: Collection[str], builds: Iterable[CudaBuild] = BUILDS
) -> CudaBuild | None:
    """Return the first build that runs the frameworks on all these GPUs, if there is one."""
    return next((build for build in builds if not any(build.explain_mismatch(x, frameworks) for x in platforms)), None)


def format_install_command(platform: GpuPlatform, framework: str) -> str:
    """Return the command that installs a framework's libraries for a GPU, or else why there are none."""
    build = select_build([platform], [framework])
    if build is None:
        reason = BUILDS[-1].explain_mismatch(platform, [framework])
        return f"use a newer driver or GPU, because even the CUDA {BUILDS[-1].cuda} build {reason}"
    if framework == "torch":
        return suggest_extras(build.extra, "torch", replacing=("onnxruntime", "onnxruntime-gpu", "torch"))
    return suggest_extras(build.extra, replacing=("onnxruntime", "onnxruntime-gpu"))


def get_framework(model_format: str) -> str | None:
    """Return the key in `FRAMEWORKS` that computes a format, or None if the format declares none."""
    return format_info(model_format).gpu_framework


def list_frameworks(members: Iterable[Member]) -> frozenset[str]:
    """Return the frameworks that compute the members and their preprocessing."""
    frameworks = {source_info(source).gpu_framework for member in members for source in member.sources}
    return frozenset(filter(None, frameworks))


def explain_unsupported_system() -> str | None:
    """Return why this operating system cannot serve, or None on Linux."""
    system: str = sys.platform
    if system == "linux":
        return None
    name = {"darwin": "macOS", "win32": "Windows"}.get(system, system)
    return f"{name} is not supported; serve on Linux, or in a container as in docs/lifecycle/serve/containers.md"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check of `ensemblectl doctor`."""

    check: str
    status: Literal["ok", "skipped", "warning", "error"]
    detail: str
    remedy: str = ""
