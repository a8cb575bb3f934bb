"""Tells which extra to install where a package is missing."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from importlib import import_module

EXTRAS = {
    "cli": ("kubernetes", "rich", "scipy", "typer", "yaml"),
    "operator": ("kopf",),
    "grpc": ("grpc", "grpc_reflection"),
    "otel": ("opentelemetry",),
    "runtime": (
        "aiohttp",
        "fsspec",
        "httptools",
        "onnx",
        "onnxruntime",
        "orjson",
        "prometheus_client",
        "pynvml",
        "uvloop",
    ),
    "export": ("onnxscript", "timm", "transformers"),
    "torch": ("torch",),
}
"""Modules by the extra that brings them."""


def install_hint(error: ImportError) -> str | None:
    """One line that names the package and the extra; None where it is none of an extra's."""
    module = (error.name or "").partition(".")[0]
    extra = next((extra for extra, modules in EXTRAS.items() if module in modules), None)
    return f"{module} is not installed; pip install 'ensemblectl[{extra}]'" if extra else None


def run_main(module: str, name: str) -> None:
    """Run the `main` of a module that may need an extra.

    Linear algebra gets one thread: what is solved here is small, and OpenBLAS' threads would wait for each other.
    """
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # before numpy is imported
    try:
        main: Callable[[], None] = import_module(module).main
        main()
    except ModuleNotFoundError as error:
        if (told := install_hint(error)) is None:
            raise
        sys.exit(f"{name}: {told}")
