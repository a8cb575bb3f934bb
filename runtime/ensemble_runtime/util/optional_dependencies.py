"""Maps a missing module to the extra that installs it."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from types import ModuleType

from ensemble_runtime.util.installation import suggest_extras

EXTRAS = {
    "autogluon": ("autogluon",),
    "cli": ("kubernetes", "matplotlib", "packaging", "rich", "ruamel", "scipy", "typer", "yaml"),
    "data": ("pandas", "pyarrow"),
    "oci": ("requests",),
    "operator": ("cryptography", "kopf"),
    "grpc": ("google", "grpc", "grpc_reflection"),
    "otel": ("opentelemetry",),
    "runtime": (
        "PIL",
        "a2wsgi",
        "aiohttp",
        "cloudpickle",
        "fsspec",
        "httptools",
        "onnx",
        "onnxruntime",
        "orjson",
        "prometheus_client",
        "pynvml",
        "threadpoolctl",
        "urllib3",
        "uvicorn",
        "uvloop",
    ),
    "export": ("onnxscript", "peft", "sentence_transformers", "timm", "transformers"),
    "keras": ("keras",),
    "nnunet": ("nibabel", "nnunetv2"),
    "torch": ("torch",),
}
"""Top-level modules, by the extra that installs them."""
_UNUSED_IMPORTS = {
    # skops walks all packages of scikit-learn, and this one imports torch wherever that is installed.
    "skops.io": ("sklearn.externals.array_api_compat.torch",),
}
"""The expensive packages that importing a library would load, although it does not use them."""
_GC_THRESHOLD = 20_000
"""Net allocations of containers between young collections. Python's default is 700 or 2,000."""


def install_hint(error: ImportError) -> str | None:
    """Return a line that names the missing package and its extra, or None if no extra provides it."""
    module = (error.name or "").partition(".")[0]
    extra = next((extra for extra, modules in EXTRAS.items() if module in modules), None)
    return f"{module} is not installed; {suggest_extras(extra)}" if extra else None


def preload(modules: Iterable[str], hidden: Iterable[str] = ()) -> None:
    """Import modules for forked processes to share. Errors are left for the member that needs the module to report.

    Args:
        hidden: Packages that appear not to be installed meanwhile, unless they are imported already.
    """
    with _hide_packages(hidden):
        for module in modules:
            with suppress(ImportError, OSError):  # OSError: a shared library is missing
                import_library(module)


def import_library(name: str) -> ModuleType:
    """Import a module without the expensive packages that it does not use. They can still be imported later."""
    with _hide_packages(_UNUSED_IMPORTS.get(name, ())):
        return import_module(name)


@contextmanager
def _hide_packages(names: Iterable[str]) -> Iterator[None]:
    blocked = [name for name in names if name not in sys.modules]
    for name in blocked:
        sys.modules[name] = None  # type: ignore[assignment]  # None makes an import fail
    try:
        yield
    finally:
        for name in blocked:
            sys.modules.pop(name, None)  # another thread may have hidden and restored it too


def reduce_garbage_collection() -> None:
    """Collect garbage less often. By default, it takes a quarter of the time of importing torch."""
    gc.set_threshold(_GC_THRESHOLD)


def run_main(module: str, name: str) -> None:
    """Run a module's `main`, and exit with an install hint if an optional dependency is missing.

    OpenBLAS is limited to one thread: the problems solved here are too small to gain from more.
    """
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # before numpy is imported
    reduce_garbage_collection()
    try:
        main: Callable[[], None] = import_module(module).main
        main()
    except ModuleNotFoundError as error:
        if (hint := install_hint(error)) is None:
            raise
        sys.exit(f"{name}: {hint}")
