"""The reference of an ONNX or torch member without preprocessing: its own runtime, on the user's arrays."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.config import ModelFormat
from ensemble_runtime.data.storage.external_data import attach_external_data
from ensemblectl.checking.verify.references.libraries.base import (
    Array,
    Outputs,
    Reference,
    ReferenceFailedError,
    Subject,
)
from ensemblectl.checking.verify.references.libraries.frames import list_column_hypotheses, list_column_traits
from ensemblectl.checking.verify.references.libraries.rows import UserRows, choose_columns

_ONNX_TYPES = {"float": "float32", "double": "float64", "string": "object"}
"""The element types whose name differs in NumPy."""

Run = Callable[[Mapping[str, Array]], Outputs]
"""Runs a model on arrays by the names of its inputs."""


def open_session(path: Path) -> Any:
    """Open an ONNX file on the CPU, without rewriting its graph."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    # The fused integer kernels saturate on CPUs without VNNI, and a reference must not depend on the machine.
    options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_DISABLE_ALL
    options.add_session_config_entry("session.x64quantprecision", "1")
    options.log_severity_level = 4
    with attach_external_data(path, options):  # the cache does not keep the weights beside the graph
        return onnxruntime.InferenceSession(str(path), options, providers=["CPUExecutionProvider"])


def run_session(session: Any, arrays: Mapping[str, Array]) -> Outputs:
    """Run a session on arrays that are cast and reshaped to its inputs."""
    feeds = {tensor.name: _fit_to_input(tensor, arrays[tensor.name]) for tensor in session.get_inputs()}
    outputs = {}
    for tensor, values in zip(session.get_outputs(), session.run(None, feeds), strict=True):
        is_zip_map = isinstance(values, list) and isinstance(values[0], dict)
        outputs[tensor.name] = np.array([list(row.values()) for row in values] if is_zip_map else values)
    return outputs


def _fit_to_input(tensor: Any, values: Array) -> Array:
    element = tensor.type.removeprefix("tensor(").removesuffix(")")
    if element == "string":
        values = values.astype(str)
    values = values.astype(_ONNX_TYPES.get(element, element))
    row_shape = [size if isinstance(size, int) else -1 for size in tensor.shape[1:]]
    if tensor.shape and row_shape.count(-1) <= 1:
        return values.reshape(len(values), *row_shape)
    return values


def open_onnx_reference(subject: Subject, rows: UserRows) -> Reference:
    """Load an ONNX model into ONNX Runtime."""
    import onnxruntime

    session = open_session(subject.path)
    feature_names: Sequence[str] = ()
    with suppress(ValueError, KeyError):
        feature_names = json.loads(session.get_modelmeta().custom_metadata_map["feature_names"])
    names = [tensor.name for tensor in session.get_inputs()]
    library = f"onnxruntime {onnxruntime.__version__}"
    reference = _build_reference(library, partial(run_session, session), names, feature_names, subject, rows)
    reference.notes.append("the ONNX file is the reference, so its conversion was not checked")
    return reference


def open_torch_reference(subject: Subject, rows: UserRows) -> Reference:
    """Load a TorchScript or torch.export model, which the server has checked for code, into torch."""
    import torch

    module = _load_module(subject.path, subject.member.model.format)
    specs = {subject.member.inputs.get(spec.name, spec.name): spec for spec in subject.inputs}

    def run(arrays: Mapping[str, Array]) -> Outputs:
        tensors = {}
        for name, spec in specs.items():
            values = arrays[name].astype(spec.numpy)
            tensors[name] = torch.from_numpy(values.reshape(len(values), *spec.shape) if spec.fixed else values)
        with torch.no_grad():
            result = module(*tensors.values()) if len(tensors) == 1 else module(**tensors)
        return {name: tensor.float().numpy() for name, tensor in _name_results(result).items()}

    return _build_reference(f"torch {torch.__version__}", run, list(specs), (), subject, rows)


def open_network(path: Path, model_format: str) -> Callable[[Array], Outputs]:
    """Load an ONNX or torch model that has one input."""
    if model_format == ModelFormat.ONNX:
        session = open_session(path)
        return lambda values: run_session(session, {session.get_inputs()[0].name: values})
    import torch

    module = _load_module(path, model_format)

    def run(values: Array) -> Outputs:
        with torch.no_grad():
            result = module(torch.from_numpy(values))
        return {name: tensor.float().numpy() for name, tensor in _name_results(result).items()}

    return run


def _load_module(path: Path, model_format: str) -> Any:
    import torch

    with path.open("rb") as file:
        if model_format == ModelFormat.TORCH_SCRIPT:
            return torch.jit.load(file, map_location="cpu").eval()
        return torch.export.load(file).module()


def _name_results(result: Any) -> Mapping[str, Any]:
    if hasattr(result, "_asdict"):
        result = result._asdict()
    if isinstance(result, Mapping):
        return result
    tensors = result if isinstance(result, tuple | list) else [result]
    return {str(i): tensor for i, tensor in enumerate(tensors)}


def _build_reference(
    library: str, run: Run, input_names: Sequence[str], feature_names: Sequence[str], subject: Subject, rows: UserRows
) -> Reference:
    """Connect a model's inputs to whole arrays, or to the columns of a table."""
    if not subject.member.rows_interact:
        run = partial(_run_rows_alone, run)
    arrays = _find_whole_inputs(input_names, subject, rows)
    if arrays is not None:
        return Reference(library, lambda indices: run({name: values[indices] for name, values in arrays.items()}))
    if len(input_names) > 1:
        raise ReferenceFailedError("its inputs are not named in the data; pass an .npz file with an array for each")
    order = choose_columns(subject, rows, feature_names)
    frame = rows.frame[order.columns]

    def predict(table: Any) -> Outputs:
        return run({input_names[0]: table.to_numpy()})

    return Reference(
        library,
        lambda indices: predict(frame.iloc[indices]),
        list_hypotheses=partial(list_column_hypotheses, frame, order, predict),
        list_traits=partial(list_column_traits, frame),
        unconfirmed=order.unconfirmed,
    )


def _run_rows_alone(run: Run, arrays: Mapping[str, Array]) -> Outputs:
    """Run one row at a time, since the server keeps a row's result independent of its batch."""
    count = len(next(iter(arrays.values())))
    try:
        results = [run({name: values[row : row + 1] for name, values in arrays.items()}) for row in range(count)]
        return {name: np.concatenate([result[name] for result in results]) for name in results[0]}
    except Exception:  # the model may accept only the batch size of its trace; otherwise this fails too
        return run(arrays)


def _find_whole_inputs(input_names: Sequence[str], subject: Subject, rows: UserRows) -> dict[str, Array] | None:
    """Return the array or the column that has each input's name, or None if an input has none."""
    if subject.member.columns is not None and len(input_names) == 1:
        return None
    ensemble_names = {own: name for name, own in subject.member.inputs.items()}
    if len(input_names) == len(subject.inputs) == 1:
        ensemble_names = {input_names[0]: subject.inputs[0].name}
    arrays = {}
    for own in input_names:
        values = _find_array(ensemble_names.get(own, own), rows)
        if values is None:
            return None
        arrays[own] = values
    return arrays


def _find_array(name: str, rows: UserRows) -> Array | None:
    if name in rows.arrays:
        return rows.arrays[name]
    if len(rows.arrays) == 1 and rows.frame is None:
        return next(iter(rows.arrays.values()))
    columns = rows.find_columns([name])
    return None if columns is None else np.array(rows.frame[columns[0]].tolist())
