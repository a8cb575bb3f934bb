"""Exports a torch module to ONNX, with the tracer or with torch.export.

Both record only the branches that the example takes, so the caller must run the file on other inputs; see `onnx_file`.

The runtime's `engines.torch_onnx` exports only graphs from TorchScript and torch.export, which have no Python code to
freeze.
"""

from __future__ import annotations

import inspect
import linecache
import re
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

DynamicAxes = Mapping[int, str]
"""The name of each axis of a tensor whose size varies, by its position."""

_LENGTH_WARNINGS = ("Using len to get", "Iterating over a tensor")
_SHAPE_ASSERTION = re.compile(r"\s*assert [\w.]+\.(shape|size\()")


@dataclass(frozen=True)
class FrozenLine:
    """A line at which the tracer has turned a value or a size into a constant."""

    file: str
    number: int
    reads_length: bool
    """Whether it has only taken the `len` of a tensor, or iterated over one."""
    callers: Sequence[tuple[str, str]]
    """The module and the `file:line` of each traced call that has led there, the innermost first."""

    def __str__(self) -> str:
        return f"{self.file}:{self.number}"

    @property
    def is_shape_assertion(self) -> bool:
        """Whether the line rejects some shapes, and so computes nothing."""
        return _SHAPE_ASSERTION.match(linecache.getline(self.file, self.number)) is not None


@dataclass(frozen=True)
class TorchExport:
    """A module with positional tensors as its arguments and results, and the signature of its graph."""

    module: Any
    example: Sequence[Any]
    inputs: Mapping[str, DynamicAxes]
    """In the order of the arguments."""
    outputs: Sequence[str]
    output_axes: Mapping[str, DynamicAxes] = field(default_factory=dict)
    """Only the tracer needs them. torch.export derives them from the inputs."""

    def trace(self, path: Path, check: Callable[[Sequence[FrozenLine]], None] | None = None) -> None:
        """Write the file with the tracer, which is many times as fast.

        Args:
            check: Gets the frozen lines, and may raise before the conversion to ONNX, which takes most of the time.
        """
        axes = {name: dict(own) for name, own in {**self.inputs, **self.output_axes}.items()}
        with record_frozen_lines() as lines, ExitStack() as stack:
            if check is not None:
                stack.enter_context(self.module.register_forward_hook(lambda *_: check(lines)))
            has_two_exporters = "dynamo" in inspect.signature(torch.onnx.export).parameters  # torch 2.2 only traces
            _call_exporter(self, path, dynamic_axes=axes, **{"dynamo": False} if has_two_exporters else {})

    def export(self, path: Path, *, separates_weights: bool = False) -> Any:
        """Write the file with torch.export, and return the `ONNXProgram`, which has the guards that the file lacks.

        Args:
            separates_weights: Whether the weights go to a file of their own even if the graph's could hold them.
        """
        return _call_exporter(self, path, dynamo=True, dynamic_shapes=self._shapes, external_data=separates_weights)

    def export_unoptimized(self) -> Any:
        """Return the `ONNXProgram` of torch.export, in which each weight is still an initializer with its own name."""
        return _call_exporter(self, None, dynamo=True, dynamic_shapes=self._shapes, optimize=False)

    @property
    def _shapes(self) -> tuple[Any, ...]:
        return (tuple(map(dict, self.inputs.values())),)


def _call_exporter(job: TorchExport, path: Path | None, **options: Any) -> Any:
    names = {"input_names": list(job.inputs), "output_names": list(job.outputs)}
    with torch.no_grad():
        return torch.onnx.export(job.module, tuple(job.example), path, verbose=False, **names, **options)


@contextmanager
def record_frozen_lines() -> Iterator[list[FrozenLine]]:
    """Yield a list that receives each line that the tracer freezes."""
    lines: list[FrozenLine] = []
    torch_folder = Path(torch.__file__).parent

    def record(message: Warning | str, category: type[Warning], file: str, number: int, *_: object) -> None:
        if category is not torch.jit.TracerWarning:
            return
        file, number = _skip_function_modes(file, number)
        if not Path(file).is_relative_to(torch_folder):  # its checks of shapes are harmless
            lines.append(FrozenLine(file, number, str(message).startswith(_LENGTH_WARNINGS), _list_callers()))

    with warnings.catch_warnings(action="always", category=torch.jit.TracerWarning):
        warnings.showwarning = record  # type: ignore[assignment]
        yield lines


def _list_callers() -> list[tuple[str, str]]:
    callers = []
    for frame, number in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if module == torch.jit.trace.__module__:
            break
        callers.append((module, f"{frame.f_code.co_filename}:{number}"))
    return callers


def _skip_function_modes(file: str, number: int) -> tuple[str, int]:
    """Return the line that has called an operator, if a warning names the `TorchFunctionMode` that passed it on."""
    stack = traceback.walk_stack(sys._getframe())
    named = next((frame for frame, own in stack if (frame.f_code.co_filename, own) == (file, number)), None)
    if named is None or named.f_code.co_name != "__torch_function__":
        return file, number
    for frame, own in stack:
        is_dispatching = frame.f_globals.get("__name__") in ("torch.overrides", "torch._tensor")
        if frame.f_code.co_name != "__torch_function__" and not is_dispatching:
            return frame.f_code.co_filename, own
    return file, number
