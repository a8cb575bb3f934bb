"""Python imports this as it starts, where this folder is on its path (`stub_libraries.environment`).

A process in which torch or ONNX Runtime is imported later on gets a GPU there, before anybody can ask for one.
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


def _add_provider(library: Path) -> None:
    import pytest

    from support.gpu.fake_gpu import install

    install(pytest.MonkeyPatch(), library)


class _Beside:
    """Finds some modules as usual, and does something when each has been imported."""

    def __init__(self, steps: Mapping[str, Callable[[Path], None]]) -> None:
        self._steps = dict(steps)

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        step = self._steps.pop(name, None)
        if step is None:
            return None
        spec = importlib.util.find_spec(name)
        assert spec is not None and spec.loader is not None
        execute = spec.loader.exec_module

        def execute_and_go_on(module: ModuleType) -> None:
            execute(module)
            step(Path(os.environ["STUB_OF_CUDA"]))

        spec.loader.exec_module = execute_and_go_on
        return spec


if "STUB_OF_CUDA" in os.environ:
    sys.meta_path.insert(0, _Beside({"torch": _replace_kernels, "onnxruntime": _add_provider}))
