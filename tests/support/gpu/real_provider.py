"""Gives programs the CUDA provider of a locked onnxruntime-gpu wheel, on the stub driver.

The placement of operators, the memory arenas, the cuDNN plans and the graph captures are the provider's own. Its
kernels do nothing, and `provider_values` computes the outputs on a CPU. The harness therefore shows counts and bytes,
without cuDNN's workspace. It shows neither the results nor the speed of a GPU.
"""

from __future__ import annotations

import fcntl
import os
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

from support import environments
from support.gpu import stub_libraries, wheels
from support.gpu.stub_libraries import EVENTS
from support.testbed import enclosure

IMAGES = ("full", "cuda12")
CACHE = environments.CACHE.with_name("providers")

_CUDA_12_HEADERS = "nvidia-cuda-runtime-cu12"
_NVIDIA_LIBRARY = re.compile(r"lib(cu|nv)\w+\.so\.\d+")
_CREATES_HANDLE = "int {name}(void **handle) {{ static char object; *handle = &object; return 0; }}\n"
_SUCCEEDS = "long {name}(void) {{ return 0; }}\n"
_KERNEL_LAUNCHES = {"cudaLaunchKernel", "cudaLaunchKernelExC"}
"""stub_cudart.c fails these, because torch's operators must not reach them."""


@dataclass(frozen=True)
class Events:
    """What all processes have done on the device so far."""

    plans: int
    """cuDNN execution plans that were built."""
    captures: int
    launches: int
    """Launches of CUDA graphs."""
    pageable_copies: int
    """Captured copies of pageable host memory, whose address is stale when the graph is launched."""


def count_events(variables: Mapping[str, str] = os.environ) -> Events:
    """Count the events of the programs that run with the result of `environment`."""
    letters = Path(variables[EVENTS]).read_text()
    return Events(*map(letters.count, "pcgh"))


def provide_wheel(image: str = "full") -> Path:
    """Return a folder with the onnxruntime-gpu of an image."""
    pins = wheels.read_pins(f"runtime-{image}")
    requirements = [f"{name}=={pins[name]}" for name in ("onnxruntime-gpu", _CUDA_12_HEADERS) if name in pins]
    folder = CACHE / f"{'-'.join(requirements)}-{sys.implementation.cache_tag}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            if enclosure.inside():
                raise RuntimeError(f"{folder.name} is not cached; list it in tests/support/downloads.py")
            environments.install_packages(requirements, folder)
    return folder


def environment(folder: Path, image: str = "full", wheel: Path | None = None) -> dict[str, str]:
    """Build the stubs in a folder, and return the variables that give any program one GPU with the real provider.

    torch can use the GPU too, unless the image is `cuda12`: the tests have no torch for CUDA 12. `wheel` is the
    folder of the image's onnxruntime-gpu, if that is installed already.
    """
    variables = stub_libraries.environment(folder)
    wheel = wheel or provide_wheel(image)
    provider = wheel / wheels.PROVIDER
    driver = Path(variables["LD_PRELOAD"])
    cuda_libraries = _find_nvidia_folder() / "cu13/lib"

    cudnn = _build_cudnn(folder, image, provider, driver)
    opened_by_name = "libcurand.so.10", "libnvrtc.so.12", "libcufft.so.11"
    for name in {*_list_needed_libraries(provider), *opened_by_name}:
        exists = (folder / name).exists() or (cuda_libraries / name).exists()
        if not exists:
            _build_placeholder(folder / name)
    events = folder / "events"
    events.touch()
    return variables | {
        "LD_LIBRARY_PATH": os.pathsep.join(map(str, (folder, cuda_libraries))),
        "LD_PRELOAD": f"{cudnn} {driver}",
        "PYTHONPATH": os.pathsep.join((str(wheel), variables["PYTHONPATH"])),
        EVENTS: str(events),
    }


def _find_nvidia_folder() -> Path:
    """Return the folder of the NVIDIA libraries that torch depends on."""
    return Path(find_spec("nvidia").submodule_search_locations[0])


def _build_cudnn(folder: Path, image: str, provider: Path, driver: Path) -> Path:
    """Build all further stubs as one library. It has cuDNN's name, because the provider also opens that by name."""
    source = stub_libraries.HERE / "stub_provider.c"
    pins = wheels.read_pins(f"runtime-{image}")
    (release,) = (version for name, version in pins.items() if name.startswith("nvidia-cudnn-cu"))
    major, minor, patch = map(int, release.split(".")[:3])
    # The layout of the device's properties differs between CUDA 12 and 13, so the image's own headers come first.
    headers = provider.parents[2] / "nvidia/cuda_runtime/include", stub_libraries.find_cuda_headers()
    flags = [f"-DCUDNN_VERSION={10_000 * major + 100 * minor + patch}", *(f"-isystem{path}" for path in headers)]
    handwritten = stub_libraries.build_library(folder / "handwritten.so", *flags, str(source))

    called = _list_symbols(provider, "--undefined-only")
    called |= _list_symbols(_find_nvidia_folder() / "cudnn/lib/libcudnn.so.9", "--defined-only")
    missing = (called - _list_symbols(driver, "--defined-only")) | _KERNEL_LAUNCHES
    missing -= _list_symbols(handwritten, "--defined-only")
    generated = folder / "generated.c"
    generated.write_text("".join(_generate_functions(sorted(missing))))
    return stub_libraries.build_library(folder / "libcudnn.so.9", *flags, str(source), str(generated))


def _generate_functions(names: Iterable[str]) -> Iterable[str]:
    for name in names:
        yield (_CREATES_HANDLE if "Create" in name else _SUCCEEDS).format(name=name)


def _list_symbols(library: Path, which: str) -> set[str]:
    """Return the functions of NVIDIA's libraries in a symbol table."""
    table = subprocess.run(["nm", "--dynamic", which, library], capture_output=True, text=True, check=True).stdout
    return set(re.findall(r" [TU] (_*(?:cu|nvrtc)\w+)", table))


def _list_needed_libraries(library: Path) -> list[str]:
    headers = subprocess.run(["objdump", "-p", library], capture_output=True, text=True, check=True).stdout
    return [name for name in re.findall(r"NEEDED\s+(\S+)", headers) if _NVIDIA_LIBRARY.fullmatch(name)]


def _build_placeholder(library: Path) -> None:
    """Build a library that has only its symbol version, which NVIDIA names after the file."""
    script = library.with_suffix(".versions")
    script.write_text(f"{library.name} {{}};")
    stub_libraries.build_library(library, f"-Wl,--version-script={script}", "-x", "c", os.devnull)
