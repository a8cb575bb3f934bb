"""Determines the datatype and shape of every tensor in a model, for fixed input shapes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import onnx
import onnxruntime
from numpy.typing import NDArray
from onnx import helper, numpy_helper

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.errors import ModelInvalidError

Array = NDArray[Any]
Weights = Mapping[str, onnx.TensorProto]
"""Initializers by name."""
_SMALL_WEIGHT_BYTES = 4096
"""Weights up to this size stay in the model, because shape inference may need their values."""


@dataclass(frozen=True)
class TensorInfo:
    """The datatype and shape of a tensor."""

    datatype: str
    shape: tuple[int, ...]


def resolve_shapes(
    model: onnx.ModelProto, shapes: Mapping[str, tuple[int, ...]], large: Weights
) -> dict[str, TensorInfo]:
    """Return the datatype and shape of all tensors, omitting non-tensor values.

    Args:
        model: A model without its large weights, whose constants are initializers.
        shapes: The shape of each input.
        large: The large weights, needed to run the model if inference is incomplete.

    Raises:
        ModelInvalidError: The shapes do not match the model, or the model cannot be run.
    """
    names = _tensor_names(model)
    known = _infer_shapes(model, shapes)
    found = {name: known[name] for name in names if name in known}
    wanted = [name for name in names if name not in known]
    return found | _shapes_from_run(with_weights(model, large), found, wanted) if wanted else found


def can_infer_all_shapes(model: onnx.ModelProto, shapes: Mapping[str, tuple[int, ...]]) -> bool:
    """Return whether shape inference covers all tensors, so that the large weights are not needed."""
    return statically_shaped_tensors(model, shapes).issuperset(_tensor_names(model))


def statically_shaped_tensors(model: onnx.ModelProto, shapes: Mapping[str, tuple[int, ...]]) -> frozenset[str]:
    """Return the tensors whose shapes can be inferred, and thus do not depend on the data."""
    return frozenset(_infer_shapes(model, shapes))


def _tensor_names(model: onnx.ModelProto) -> list[str]:
    """Return the names of a model's inputs and node outputs."""
    return [x.name for x in model.graph.input] + [name for x in model.graph.node for name in x.output if name]


def _infer_shapes(model: onnx.ModelProto, shapes: Mapping[str, tuple[int, ...]]) -> dict[str, TensorInfo]:
    try:
        graph = onnx.shape_inference.infer_shapes(
            _with_input_shapes(model, shapes), data_prop=True, strict_mode=False
        ).graph
    except Exception as error:  # inference errors have no common base
        raise ModelInvalidError(f"shapes cannot be inferred: {summarize_error(error)}") from error
    return {x.name: y for x in (*graph.input, *graph.value_info, *graph.output) if (y := _static_info(x)) is not None}


def strip_large_weights(
    given: onnx.ModelProto, nodes: Iterable[onnx.NodeProto], weights: Weights
) -> tuple[onnx.ModelProto, dict[str, onnx.TensorProto]]:
    """Build a model that has only the names and types of its large weights, and is therefore cheap to copy.

    Args:
        given: The source of everything except nodes and weights.
        nodes: The nodes.
        weights: All weights, by name.

    Returns:
        The model, and its large weights uncopied, so that several models can share them.
    """
    stripped = onnx.ModelProto(ir_version=given.ir_version)
    stripped.opset_import.extend(given.opset_import)
    stripped.functions.extend(given.functions)
    graph = stripped.graph
    graph.name = given.graph.name
    graph.node.extend(nodes)
    graph.input.extend(x for x in given.graph.input if x.name not in weights)
    graph.output.extend(given.graph.output)
    large = {name: weight for name, weight in weights.items() if weight.ByteSize() > _SMALL_WEIGHT_BYTES}
    graph.initializer.extend(weight for name, weight in weights.items() if name not in large)
    # The original value_info is dropped, since it may contradict the requested shapes.
    graph.value_info.extend(helper.make_tensor_value_info(x.name, x.data_type, list(x.dims)) for x in large.values())
    return stripped, large


def with_weights(stripped: onnx.ModelProto, large: Weights) -> onnx.ModelProto:
    """Return a copy of a model that includes its large weights."""
    model = onnx.ModelProto()
    model.CopyFrom(stripped)
    del model.graph.value_info[:]
    model.graph.initializer.extend(large.values())
    return model


def _with_input_shapes(model: onnx.ModelProto, shapes: Mapping[str, tuple[int, ...]]) -> onnx.ModelProto:
    fixed = onnx.ModelProto()
    fixed.CopyFrom(model)
    for value in fixed.graph.input:
        tensor = value.type.tensor_type
        tensor.shape.Clear()
        for size in shapes[value.name]:
            tensor.shape.dim.add().dim_value = size
    # Symbolic dimensions are meaningless at fixed shapes.
    for value in fixed.graph.output:
        value.type.tensor_type.ClearField("shape")
    return fixed


def _static_info(value: onnx.ValueInfoProto) -> TensorInfo | None:
    tensor = value.type.tensor_type
    if not tensor.elem_type or not tensor.HasField("shape"):
        return None
    if not all(dim.HasField("dim_value") for dim in tensor.shape.dim):
        return None
    return TensorInfo(_numpy_dtype(tensor.elem_type), tuple(dim.dim_value for dim in tensor.shape.dim))


def _numpy_dtype(datatype: int) -> str:
    name: str = np.dtype(helper.tensor_dtype_to_np_dtype(datatype)).name
    return name


def sample_inputs(model: onnx.ModelProto, inputs: Mapping[str, TensorInfo], large: Weights) -> dict[str, Array]:
    """Return valid inputs for a model: zeros, unless it rejects them.

    An input such as a sampling rate may select a branch, and only one branch may match the shapes. If zeros fail, the
    integers that the model compares such an input with are tried.
    """
    candidates = list(_candidate_inputs(model, inputs))
    if len(candidates) == 1:
        return candidates[0]
    try:
        return _run_first_valid(with_weights(model, large), candidates, [x.name for x in model.graph.output])[0]
    except ModelInvalidError:
        return candidates[0]


def _shapes_from_run(
    model: onnx.ModelProto, known: Mapping[str, TensorInfo], wanted: list[str]
) -> dict[str, TensorInfo]:
    """Run a model on sample inputs and return the shapes of the `wanted` tensors. Modifies the model."""
    outputs = {x.name for x in model.graph.output}
    model.graph.output.extend(onnx.ValueInfoProto(name=name) for name in wanted if name not in outputs)
    _, results = _run_first_valid(model, list(_candidate_inputs(model, known)), wanted)
    return {
        name: _array_info(array) for name, array in zip(wanted, results, strict=True) if isinstance(array, np.ndarray)
    }


def _run_first_valid(
    model: onnx.ModelProto, candidates: Sequence[dict[str, Array]], wanted: list[str]
) -> tuple[dict[str, Array], Any]:
    """Return the first inputs that the model accepts, and its outputs for them."""
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4
    try:
        session = onnxruntime.InferenceSession(model.SerializeToString(), options, providers=["CPUExecutionProvider"])
        for feeds in candidates[:-1]:
            with suppress(Exception):  # try the next inputs
                return feeds, session.run(wanted, feeds)
        return candidates[-1], session.run(wanted, candidates[-1])
    except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
        raise ModelInvalidError(f"cannot be run by ONNX Runtime: {summarize_error(error)}") from error


def _candidate_inputs(model: onnx.ModelProto, inputs: Mapping[str, TensorInfo]) -> Iterator[dict[str, Array]]:
    zeros = {x.name: np.zeros(inputs[x.name].shape, inputs[x.name].datatype) for x in model.graph.input}
    yield zeros
    weights = {x.name: x for x in model.graph.initializer if x.ByteSize() <= _SMALL_WEIGHT_BYTES}
    for node in model.graph.node:
        if node.op_type != "Equal":
            continue
        for name, other in (node.input, reversed(node.input)):
            if name in zeros and zeros[name].dtype.kind in "iu" and other in weights:
                value = numpy_helper.to_array(weights[other])
                if value.size == 1:
                    yield zeros | {name: np.full_like(zeros[name], value.item())}


def _array_info(array: np.ndarray[Any, Any]) -> TensorInfo:
    return TensorInfo(array.dtype.name, array.shape)
