"""Exports a live torch module from its real arguments, to ONNX or else with torch.export.

No exporter handles every module, and a trace silently fixes what it has seen, such as the length of a handwritten
recurrent loop. So the exporters are tried in turn, and each file must reproduce the module on all examples.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.overrides import TorchFunctionMode

from ensemble_runtime.checks import tolerances
from ensemble_runtime.config import ModelFormat, TensorSpec
from ensemble_runtime.config.pins import make_pins
from ensemble_runtime.programs.functions.layout import Form, MemberLayout
from ensemble_runtime.programs.functions.pickled.member import concatenate
from ensemble_runtime.programs.functions.structures import flatten_output, rebuild
from ensemble_runtime.programs.functions.tensors.calls import pass_arguments
from ensemblectl.importing.authoring.dimensions import MAX_CHECKED_ROWS
from ensemblectl.importing.authoring.torch_export import FrozenLine, TorchExport, record_frozen_lines
from ensemblectl.saving.formats import folds
from ensemblectl.saving.formats.convolutions import convert_1d_convolutions
from ensemblectl.saving.formats.input_checks import add_input_checks
from ensemblectl.saving.formats.network_files import strip_onnx_file, strip_program, strip_torchscript_file
from ensemblectl.saving.formats.onnx_files import check_onnx_file
from ensemblectl.saving.formats.sizes import add_guard_examples
from ensemblectl.saving.formats.stored import (
    MemberTask,
    StoredMember,
    UnsuitableError,
    add_user_line,
    check_outputs,
    naming_shapes,
)
from ensemblectl.saving.reading.definition import LiveModel
from ensemblectl.saving.reading.module_state import preserve_module
from ensemblectl.saving.running.prober import call_with_limit
from ensemblectl.util.messages import note, show_notes

EXPORT_SECONDS = 240.0
"""The CPU time of an exporter, with its checks."""
_SECONDS_PER_WEIGHT = 5e-7
"""A large network gets further time, because writing and running it takes that."""
_ONNXSCRIPT_REMEDY = "install onnxscript, which the second ONNX exporter needs, and save again"


class _FrozenError(UnsuitableError):
    def __init__(self, lines: Sequence[FrozenLine]) -> None:
        line = min(lines, key=lambda line: line.reads_length)  # a length may be harmless, so others come first
        super().__init__(add_user_line(f"{line} reads a tensor in Python", line.callers))
        self.reads_only_lengths = line.reads_length


class _Exportable(torch.nn.Module):  # type: ignore[misc]
    """Gives a module the flat inputs and outputs of the pipeline."""

    def __init__(self, model: LiveModel, layout: MemberLayout) -> None:
        super().__init__()
        self.model = model.unwrapped
        self._mode = model.needed_mode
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
        with self._mode or nullcontext():
            output = pass_arguments(self.model, layout.call, rebuild(layout.arguments.structure, leaves))
        _, outputs = flatten_output(output)
        return tuple(value.unsqueeze(0) if layout.wraps_output else value for value in outputs)


def list_writers(task: MemberTask) -> Iterator[Callable[[], StoredMember]]:
    """Yield the ways to write a module, the best first. Each may raise anything."""
    if any(spec.text for spec in task.inputs):
        raise UnsuitableError("it takes texts, and only a graph of tensors can be exported")
    module = _Exportable(task.model, task.layout)
    example = dict(task.examples[0].inputs)
    if not task.layout.runs_alone:  # an exporter takes an axis of length 1 for a fixed one
        example = {name: values[:2] for name, values in concatenate([example, example]).items()}
    arguments = tuple(torch.from_numpy(example[spec.name].copy()) for spec in task.inputs)
    attempts = _Attempts(task, module, arguments)
    if task.exports and folds.identify_architecture(task, module) in task.exports:
        yield partial(attempts.run, _export_to_onnx)
    yield partial(attempts.run, _trace_to_onnx)
    if _has_torchscript(module):
        yield partial(attempts.run, _write_torchscript)
        return
    slow_writers = {"to ONNX with torch.export": _export_to_onnx} if find_spec("onnxscript") else {}
    for label, write in (slow_writers | {"as a torch.export program": _export_program}).items():
        if attempts.is_hopeless:
            return
        with show_notes():
            note(f"exporting '{task.model.name}' {label}, for at most {attempts.seconds:.0f} s ...")
        yield partial(attempts.run, write)


class _Attempts:
    """Runs the exporters of one module, each quietly and with a time limit."""

    def __init__(self, task: MemberTask, module: Any, arguments: Sequence[Any]) -> None:
        self._task = task
        self._module = module
        self._arguments = arguments
        weights = sum(parameter.numel() for parameter in module.parameters())
        checking_seconds = len(task.examples) * task.prober.slowest_seconds
        self.seconds = EXPORT_SECONDS + _SECONDS_PER_WEIGHT * weights + checking_seconds
        self.is_hopeless = False
        """Whether the remaining exporters would repeat the step that has failed."""

    def run(self, write: Callable[..., StoredMember]) -> StoredMember:
        try:
            # An exporter that fails may leave its fake tensors in a cache of the module, which is pickled next.
            with _silence_exporters(), torch.no_grad(), preserve_module(self._module):
                return call_with_limit(partial(write, self._task, self._module, self._arguments), self.seconds)
        except TimeoutError:
            self.is_hopeless = True
            raise UnsuitableError(f"its export was stopped after {self.seconds:.0f} s of CPU time") from None
        except torch.onnx.OnnxExporterError as error:
            self.is_hopeless = type(error).__name__ == "TorchExportError"  # the class is private
            raise


def _has_torchscript(module: Any) -> bool:
    """Return whether a module has scripted parts, which neither torch.export nor pickle accepts."""
    return any(isinstance(part, torch.jit.ScriptModule) for part in module.modules())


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


def _list_dynamic_axes(spec: TensorSpec, task: MemberTask) -> dict[int, str]:
    batch = {} if task.layout.runs_alone else {0: "rows"}
    return batch | {axis: f"length{axis}" for axis, size in enumerate(spec.shape, start=1) if size == -1}


def _plan_export(task: MemberTask, module: Any, arguments: Sequence[Any]) -> TorchExport:
    inputs = {spec.name: _list_dynamic_axes(spec, task) for spec in task.inputs}
    outputs = {}
    for spec in task.outputs:  # an output's lengths need not be those of an input
        own = _list_dynamic_axes(spec, task)
        outputs[spec.name] = {axis: f"{spec.name}_{name}" if axis else name for axis, name in own.items()}
    return TorchExport(module, arguments, inputs, list(outputs), outputs)


def _trace_to_onnx(task: MemberTask, module: Any, arguments: Sequence[Any]) -> StoredMember:
    try:
        _trace(task, module, arguments, allows_lengths=False)
    except _FrozenError as error:
        with preserve_module(module):
            is_harmless = error.reads_only_lengths and _has_fixed_lengths(task, module, arguments)
        if not is_harmless:
            raise
        _trace(task, module, arguments, allows_lengths=True)
    return _describe_onnx_file(task, task.make_path(".onnx"))


def _trace(task: MemberTask, module: Any, arguments: Sequence[Any], *, allows_lengths: bool) -> None:
    def check(lines: Sequence[FrozenLine]) -> None:
        suspects = [line for line in lines if not line.is_shape_assertion]
        if any(not (allows_lengths and line.reads_length) for line in suspects):
            raise _FrozenError(suspects)

    path = task.make_path(".onnx")
    with preserve_module(module):
        if not _has_torchscript(module):
            _plan_export(task, module, arguments).trace(path, check)
            return
        with record_frozen_lines() as lines:  # the exporter's own tracer cannot call scripted parts
            traced = torch.jit.trace(module, arguments, check_trace=False)
        check(lines)
        _plan_export(task, traced, arguments).trace(path)


def _export_to_onnx(task: MemberTask, module: Any, arguments: Sequence[Any]) -> StoredMember:
    architecture = folds.identify_architecture(task, module)
    # It returns to `exports` after its check, so a module that fails with another's graph then gets its own.
    exported = task.exports.pop(architecture, None) or _plan_export(task, module, arguments).export_unoptimized()
    is_shared = folds.can_serve_folds(exported, module)
    program = folds.copy_for_fold(exported, module) if is_shared else exported

    path = task.make_path(".onnx")
    program.optimize()
    program.save(path, external_data=False)
    strip_onnx_file(path)
    stored = _describe_onnx_file(add_guard_examples(task, program.exported_program), path)
    if is_shared:
        task.exports[architecture] = exported
    return stored


def _describe_onnx_file(task: MemberTask, path: Path) -> StoredMember:
    index_ranges = add_input_checks(path, [example.inputs for example in task.examples])
    convert_1d_convolutions(path)
    taken = check_onnx_file(task, path, {spec.name: spec.name for spec in task.inputs})
    return StoredMember(path, {"format": ModelFormat.ONNX}, inputs=taken, index_ranges=index_ranges)


def _export_program(task: MemberTask, module: Any, arguments: Sequence[Any]) -> StoredMember:
    axes = tuple(dict.fromkeys(_list_dynamic_axes(spec, task), torch.export.Dim.DYNAMIC) for spec in task.inputs)
    program = torch.export.export(module, tuple(arguments), dynamic_shapes=(axes,), strict=False)
    _drop_dtype_assertions(program)
    _check_module(add_guard_examples(task, program), program.module())
    path = task.make_path(".pt2")
    program.example_inputs = (tuple(map(torch.zeros_like, arguments)), {})  # the real ones are the user's data
    strip_program(program)
    torch.export.save(program, path)
    notes = [] if find_spec("onnxscript") else [f"stored for torch, and not as ONNX; {_ONNXSCRIPT_REMEDY}"]
    return _describe_torch_file(task, path, ModelFormat.TORCH_EXPORT, notes)


def _drop_dtype_assertions(program: Any) -> None:
    """Each `to` asserts the example's dtype and device, but the backend passes the member's own."""
    for node in program.graph.find_nodes(op="call_function", target=torch.ops.aten._assert_tensor_metadata.default):
        program.graph.erase_node(node)
    program.graph_module.recompile()


def _write_torchscript(task: MemberTask, module: Any, arguments: Sequence[Any]) -> StoredMember:
    with record_frozen_lines() as lines:
        traced = torch.jit.trace(module, arguments, check_trace=False)
    _check_module(task, traced)
    path = task.make_path(".pt")
    traced.save(str(path))
    strip_torchscript_file(path)
    # No other format holds scripted parts, and the line may be a harmless assertion.
    remedy = "if it decides a branch, pass the whole module through `torch.jit.script`"
    places = dict.fromkeys(map(str, lines))
    notes = [f"{place} reads a tensor in Python, which tracing has frozen; {remedy}" for place in places]
    return _describe_torch_file(task, path, ModelFormat.TORCH_SCRIPT, notes)


def _check_module(task: MemberTask, exported: Any) -> None:
    for example in task.examples:
        with naming_shapes(example):
            outputs = exported(*(torch.from_numpy(example.inputs[spec.name].copy()) for spec in task.inputs))
            check_outputs(example.outputs, [output.numpy() for output in outputs], tolerances.FP32.relative)


def _describe_torch_file(task: MemberTask, path: Path, file_format: ModelFormat, notes: Sequence[str]) -> StoredMember:
    source = {"format": file_format, "trained_with": make_pins({"torch": torch.__version__})}
    positions = {
        "inputs": {spec.name: str(index) for index, spec in enumerate(task.inputs)},
        "outputs": {spec.name: str(index) for index, spec in enumerate(task.outputs)},
    }
    return StoredMember(path, source, positions, warnings=notes)


class _LengthRecorder(TorchFunctionMode):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.lengths: list[int] = []

    def __torch_function__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operator(*args, **kwargs or {})
        name = getattr(operator, "__name__", "")
        if name == "__len__":
            self.lengths.append(result)
        elif name == "unbind":  # iteration calls it
            self.lengths.append(len(result))
        return result


def _has_fixed_lengths(task: MemberTask, module: Any, arguments: Sequence[Any]) -> bool:
    """Return whether each `len` of a tensor, and each iteration over one, is independent of the inputs."""
    if not all(spec.fixed for spec in task.inputs):
        return False
    row_counts = [1] if task.layout.runs_alone else [1, 2, MAX_CHECKED_ROWS]
    try:
        first = _record_lengths(module, arguments, row_counts[0])
        return all(_record_lengths(module, arguments, rows) == first for rows in row_counts[1:])
    except Exception:  # fake tensors have no values, so a size that depends on those raises
        return False


def _record_lengths(module: Any, arguments: Sequence[Any], rows: int) -> list[int]:
    with FakeTensorMode(allow_non_fake_inputs=True), _LengthRecorder() as recorder:
        module(*(torch.empty(rows, *tensor.shape[1:], dtype=tensor.dtype) for tensor in arguments))
    return list(recorder.lengths)
