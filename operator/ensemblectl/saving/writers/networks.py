"""Exports a live torch module from its real arguments, to ONNX or else with torch.export."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch

from ensemble_runtime.compare import tolerances
from ensemble_runtime.config import ModelFormat, TensorSpec
from ensemble_runtime.functions.calls import pass_arguments
from ensemble_runtime.functions.layout import Form, MemberLayout
from ensemble_runtime.functions.member import concatenate
from ensemble_runtime.functions.structures import flatten_output, rebuild
from ensemblectl.authoring.torch_export import TorchExport, record_frozen_lines
from ensemblectl.saving.writers.guards import add_guard_examples
from ensemblectl.saving.writers.onnx_files import check_onnx_file
from ensemblectl.saving.writers.stored import StoredMember, Task, UnsuitableError, check_outputs, naming_shapes


class _Exportable(torch.nn.Module):  # type: ignore[misc]
    """Gives a module the flat inputs and outputs of the pipeline."""

    def __init__(self, model: Any, layout: MemberLayout) -> None:
        super().__init__()
        self.model = model
        self._layout = layout
        self.eval()

    def forward(self, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        layout = self._layout
        leaves = []
        for leaf, tensor in zip(layout.arguments.leaves, tensors, strict=True):
            value = tensor[0] if layout.packs_rows else tensor
            value = value[:, 0] if leaf.form is Form.SERIES else value
            leaves.append(
                value.to(getattr(torch, str(layout.call.float_dtype))) if value.is_floating_point() else value
            )
        output = pass_arguments(self.model, layout.call, rebuild(layout.arguments.structure, leaves))
        _, outputs = flatten_output(output)
        return tuple(value.unsqueeze(0) if layout.wraps_output else value for value in outputs)


def list_writers(task: Task) -> Iterator[Callable[[], StoredMember]]:
    """Yield the ways to write a module, the best first. Each may raise anything."""
    if any(spec.text for spec in task.inputs):
        raise UnsuitableError("it takes texts, and only a graph of tensors can be exported")
    module = _Exportable(task.model.model, task.layout)
    example = dict(task.examples[0].inputs)
    if not task.layout.runs_alone:  # an exporter takes an axis of length 1 for a fixed one
        example = {name: values[:2] for name, values in concatenate([example, example]).items()}
    arguments = tuple(torch.from_numpy(example[spec.name].copy()) for spec in task.inputs)
    others = (_write_torchscript,) if _has_torchscript(module) else (_export_to_onnx, _export_program)
    for write in (_trace_to_onnx, *others):
        yield partial(_write_quietly, write, task, module, arguments)


def _has_torchscript(module: Any) -> bool:
    """Return whether a module has scripted parts, which neither torch.export nor pickle accepts."""
    return any(isinstance(part, torch.jit.ScriptModule) for part in module.modules())


def _write_quietly(
    write: Callable[..., StoredMember], task: Task, module: Any, arguments: Sequence[Any]
) -> StoredMember:
    with _silence_exporters(), torch.no_grad():
        return write(task, module, arguments)


@contextmanager
def _silence_exporters() -> Iterator[None]:
    """Hide the graph that the tracer prints from C++ when it fails. The caller hides the output of Python."""
    stdout = os.dup(1)
    try:
        with Path(os.devnull).open("wb") as nothing:
            os.dup2(nothing.fileno(), 1)
        yield
    finally:
        os.dup2(stdout, 1)
        os.close(stdout)


def _list_dynamic_axes(spec: TensorSpec, task: Task) -> dict[int, str]:
    batch = {} if task.layout.runs_alone else {0: "rows"}
    return batch | {axis: f"length{axis}" for axis, size in enumerate(spec.shape, start=1) if size == -1}


def _plan_export(task: Task, module: Any, arguments: Sequence[Any]) -> TorchExport:
    inputs = {spec.name: _list_dynamic_axes(spec, task) for spec in task.inputs}
    outputs = {}
    for spec in task.outputs:  # an output's lengths need not be those of an input
        own = _list_dynamic_axes(spec, task)
        outputs[spec.name] = {axis: f"{spec.name}_{name}" if axis else name for axis, name in own.items()}
    return TorchExport(module, arguments, inputs, list(outputs), outputs)


def _trace_to_onnx(task: Task, module: Any, arguments: Sequence[Any]) -> StoredMember:
    path = task.make_path(".onnx")
    with record_frozen_lines() as lines:
        if _has_torchscript(module):  # the exporter's own tracer cannot call it
            module = torch.jit.trace(module, arguments, check_trace=False)
    lines += _plan_export(task, module, arguments).trace(path)
    if lines:
        raise UnsuitableError(f"{lines[0]} reads a tensor in Python")
    return _describe_onnx_file(task, path)


def _export_to_onnx(task: Task, module: Any, arguments: Sequence[Any]) -> StoredMember:
    path = task.make_path(".onnx")
    try:
        program = _plan_export(task, module, arguments).export(path)
    except torch.onnx.OnnxExporterError as error:  # its message is only general advice
        raise error.__cause__ or error from None
    return _describe_onnx_file(add_guard_examples(task, program.exported_program), path)


def _describe_onnx_file(task: Task, path: Path) -> StoredMember:
    taken = check_onnx_file(task, path, {spec.name: spec.name for spec in task.inputs})
    return StoredMember(path, {"format": ModelFormat.ONNX}, inputs=taken)


def _export_program(task: Task, module: Any, arguments: Sequence[Any]) -> StoredMember:
    axes = tuple(dict.fromkeys(_list_dynamic_axes(spec, task), torch.export.Dim.DYNAMIC) for spec in task.inputs)
    program = torch.export.export(module, tuple(arguments), dynamic_shapes=(axes,), strict=False)
    _check_module(add_guard_examples(task, program), program.module())
    path = task.make_path(".pt2")
    program.example_inputs = (tuple(map(torch.zeros_like, arguments)), {})  # the real ones are the user's data
    torch.export.save(program, path)
    return StoredMember(path, {"format": ModelFormat.TORCH_EXPORT}, _map_positions(task))


def _write_torchscript(task: Task, module: Any, arguments: Sequence[Any]) -> StoredMember:
    with record_frozen_lines() as lines:
        traced = torch.jit.trace(module, arguments, check_trace=False)
    _check_module(task, traced)
    path = task.make_path(".pt")
    traced.save(str(path))
    # No other format holds scripted parts, and the line may be a harmless assertion.
    remedy = "if it decides a branch, pass the whole module through `torch.jit.script`"
    notes = [f"{line} reads a tensor in Python, which tracing has frozen; {remedy}" for line in dict.fromkeys(lines)]
    return StoredMember(path, {"format": ModelFormat.TORCH_SCRIPT}, _map_positions(task), warnings=notes)


def _check_module(task: Task, exported: Any) -> None:
    for example in task.examples:
        with naming_shapes(example):
            outputs = exported(*(torch.from_numpy(example.inputs[spec.name].copy()) for spec in task.inputs))
            check_outputs(example.outputs, [output.numpy() for output in outputs], tolerances.FP32.relative)


def _map_positions(task: Task) -> dict[str, dict[str, str]]:
    return {
        "inputs": {spec.name: str(index) for index, spec in enumerate(task.inputs)},
        "outputs": {spec.name: str(index) for index, spec in enumerate(task.outputs)},
    }
