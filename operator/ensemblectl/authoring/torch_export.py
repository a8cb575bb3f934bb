"""Exports a torch module to ONNX, with the tracer or with torch.export.

Both record only the branches that the example takes, so the caller must run the file on other inputs; see `onnx_file`.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

DynamicAxes = Mapping[int, str]
"""The name of each axis of a tensor whose size varies, by its position."""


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

    def trace(self, path: Path) -> list[str]:
        """Write the file with the tracer, which is many times as fast, and return the lines that it has frozen."""
        axes = {name: dict(own) for name, own in {**self.inputs, **self.output_axes}.items()}
        with record_frozen_lines() as lines:
            _call_exporter(self, path, dynamo=False, dynamic_axes=axes)
        return lines

    def export(self, path: Path, *, separates_weights: bool = False) -> Any:
        """Write the file with torch.export, and return the `ONNXProgram`, which has the guards that the file lacks.

        Args:
            separates_weights: Whether the weights go to a file of their own even if the graph's could hold them.
        """
        shapes = (tuple(map(dict, self.inputs.values())),)
        return _call_exporter(self, path, dynamo=True, dynamic_shapes=shapes, external_data=separates_weights)


def _call_exporter(job: TorchExport, path: Path, **options: Any) -> Any:
    names = {"input_names": list(job.inputs), "output_names": list(job.outputs)}
    with torch.no_grad():
        return torch.onnx.export(job.module, tuple(job.example), path, verbose=False, **names, **options)


@contextmanager
def record_frozen_lines() -> Iterator[list[str]]:
    """Yield a list that, after the block, has each `file:line` at which the tracer has frozen a value or a size."""
    lines: list[str] = []
    with warnings.catch_warnings(record=True, action="always", category=torch.jit.TracerWarning) as caught:
        yield lines
    torch_folder = Path(torch.__file__).parent
    for warning in caught or ():
        is_from_torch = Path(warning.filename).is_relative_to(torch_folder)  # its checks of shapes are harmless
        if warning.category is torch.jit.TracerWarning and not is_from_torch:
            lines.append(f"{warning.filename}:{warning.lineno}")
