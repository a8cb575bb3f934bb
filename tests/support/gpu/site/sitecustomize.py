"""Makes torch and ONNX Runtime compute their GPU's results on a CPU, as soon as either is imported.

Python imports this module at startup if its folder is on the path; see `stub_libraries.environment`.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Callable, Mapping
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType


def _replace_kernels(library: Path) -> None:
    from support.gpu.cpu_kernels import compute_on_cores

    compute_on_cores(library)


def _add_values(library: Path) -> None:
    from support.gpu.provider_values import install

    install(library)


class _PostImportHooks:
    """Finds modules as usual, and runs a hook after each has been imported."""

    def __init__(self, steps: Mapping[str, Callable[[Path], None]]) -> None:
        self._steps = dict(steps)
        # If it were read during a project's import, `save` would store the stub as one of the project's files.
        self._library = Path(os.environ["STUB_OF_CUDA"])

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        step = self._steps.pop(name, None)
        if step is None:
            return None
        spec = importlib.util.find_spec(name)
        assert spec is not None and spec.loader is not None
        execute = spec.loader.exec_module

        def execute_with_hook(module: ModuleType) -> None:
            execute(module)
            step(self._library)

        spec.loader.exec_module = execute_with_hook
        return spec


if "STUB_OF_CUDA" in os.environ:
    sys.meta_path.insert(0, _PostImportHooks({"torch": _replace_kernels, "onnxruntime": _add_values}))
