"""The state of one export, and the validated conversion of a torch module to ONNX."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

import torch

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemblectl.importing.authoring.onnx_file import OnnxFile
from ensemblectl.importing.authoring.torch_export import TorchExport
from ensemblectl.importing.export.branches import check_branches
from ensemblectl.importing.export.commands import ExportRequest

Tensors: TypeAlias = Mapping[str, torch.Tensor]
_SIZES = ((2, 64), (3, 96))
"""Rows and variable lengths of the inputs for tracing, and of those for validation."""


class _Wrapper(torch.nn.Module):  # type: ignore[misc]
    """Gives a model positional inputs and a tuple of outputs."""

    def __init__(self, model: Any, run: Callable[[Tensors], Tensors], names: Iterable[str]) -> None:
        super().__init__()
        self.model, self.run, self.names = model, run, list(names)

    def forward(self, *inputs: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return tuple(self.run(dict(zip(self.names, inputs, strict=True))).values())


@dataclass
class ExportJob:
    """An export in progress."""

    request: ExportRequest
    folder: Path
    """The folder to write into."""
    notes: list[str] = field(default_factory=list)
    outputs: list[str] = field(default_factory=list)

    def warn(self, message: str) -> None:
        """Report a guess, or a part of the model that is left out."""
        self.notes.append(f"WARNING: {message}")

    def reject_options(self, subject: str, **options: object) -> None:
        """Raise `ManifestError` if one of these options, which do not apply to `subject`, was given."""
        for name, value in options.items():
            if value:
                raise ManifestError(f"--{name} does not apply to {subject}; omit it, or export this model separately")

    def write_config(self, config: Mapping[str, Any]) -> None:
        (self.folder / "config.json").write_text(json.dumps(config, indent=2))

    def write_model(
        self, model: Any, run: Callable[[Tensors], Tensors], examples: Sequence[Tensors], *, dynamo: bool = True
    ) -> None:
        """Write ``model.onnx``, and validate it on inputs other than the traced ones.

        Args:
            model: The module that owns the weights.
            run: Computes the named outputs from the named inputs.
            examples: The inputs for tracing, and those for validation. Axes on which they differ become dynamic.
            dynamo: Whether to use torch.export instead of the TorchScript tracer.
        """
        traced, validation = examples
        axes = {}
        for name, tensor in traced.items():
            dynamic = [axis for axis, size in enumerate(tensor.shape) if size != validation[name].shape[axis]]
            axes[name] = {axis: f"length{axis}" if axis else "rows" for axis in dynamic}
        wrapper = _Wrapper(model, run, traced).eval()
        with torch.no_grad():
            expected = run(validation)
            self.outputs = list(expected)
            if any(x.isnan().any() for x in expected.values()):
                raise ModelInvalidError("returns NaN for synthetic inputs; check its weights for NaN")
        export = TorchExport(wrapper, list(traced.values()), axes, self.outputs)
        path = self.folder / "model.onnx"
        program = None
        if dynamo:
            program = export.export(path, separates_weights=True)
        else:
            export.trace(path)
        graph = self.validate(validation, [x.numpy() for x in expected.values()])
        if program is not None:  # the tracer records no guards
            check_branches(export, program.exported_program, graph, self.warn)

    def validate(self, inputs: Tensors, expected: Sequence[Any]) -> OnnxFile:
        """Return the loaded ``model.onnx``, or raise `ModelInvalidError` unless it returns the expected arrays."""
        graph = OnnxFile(self.folder / "model.onnx")
        found = graph.run({name: x.numpy() for name, x in inputs.items()})
        if (gap := relative_difference(expected, found)) > tolerances.FP32.relative:
            raise ModelInvalidError(f"export validation failed: outputs differ by {gap:.1%}")
        return graph


def make_examples(shapes: Mapping[str, Sequence[int]], dtypes: Mapping[str, Any] | None = None) -> list[Tensors]:
    """Return inputs for tracing and for validation: floats from 0 to 1, or the integers 0 and 1. -1 is variable."""
    random = torch.Generator().manual_seed(0)

    def make(name: str, rows: int, length: int) -> torch.Tensor:
        if any(size == 0 or size < -1 for size in shapes[name]):
            raise ManifestError(f"--shape: got {list(shapes[name])} for '{name}', expected positive sizes or -1")
        values = torch.rand(rows, *(length if size == -1 else size for size in shapes[name]), generator=random)
        dtype = (dtypes or {}).get(name, torch.float32)
        return values.to(dtype) if dtype.is_floating_point else (values > 0.2).to(dtype)

    return [{name: make(name, *sizes) for name in shapes} for sizes in _SIZES]


def name_outputs(result: Any, names: Sequence[str] = ()) -> Tensors:
    """Name the tensors that a model returns, by their keys or fields, by `names`, or by position."""
    if hasattr(result, "_asdict"):
        result = result._asdict()
    if not isinstance(result, Mapping):
        values = result if isinstance(result, tuple | list) else [result]
        if len(names) != len(values):
            names = ["output"] if len(values) == 1 else [f"output_{i}" for i in range(len(values))]
        result = dict(zip(names, values, strict=True))
    for name, value in result.items():
        if value is not None and not isinstance(value, torch.Tensor):
            raise ModelInvalidError(f"output '{name}' is a {type(value).__name__}, expected a tensor")
    return {str(name): value for name, value in result.items() if value is not None}


def format_keys(keys: Iterable[str], limit: int = 3) -> str:
    """List the first few names, and count the others."""
    names = sorted(keys)
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")
