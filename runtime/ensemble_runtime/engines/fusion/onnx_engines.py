"""The ONNX members of a fold as one graph: one call of ONNX Runtime for all.

Imports `onnx`, which processes of ordinary members do without.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from onnx import TensorProto, compose, helper, numpy_helper

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.onnx.architecture import io_names
from ensemble_runtime.backends.onnx.graph import read_graph_with_weights, remove_zipmaps, rename_tensor
from ensemble_runtime.backends.onnx.model import OnnxModel
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.devices.resources import available_memory
from ensemble_runtime.engines.fusion.group import FusionGroup, UnstackableError
from ensemble_runtime.engines.fusion.onnx_stacking import stack_graphs
from ensemble_runtime.members.fusion import MAX_SMALL_GROUP_BYTES

# Large weights of ONNX graphs, held apart from them: with all of its weights a graph ends at 2 GB.
#
# So they are there once, however often the graph is copied or becomes a part of another, until ONNX Runtime has them.


_MIN_EXTERNAL_BYTES = 2**16
"""Bytes; sizes and axes, which ONNX Runtime has to know early, are smaller."""


class ExternalWeights:
    """The large weights of one graph, or of several."""

    def __init__(self) -> None:
        """Hold none yet."""
        self._contents: dict[str, Array] = {}

    @property
    def contents(self) -> Mapping[str, Array]:
        """By the names of the files that graphs say they are in."""
        return self._contents

    def read(self, path: Path) -> Any:
        """A file's graph, whose large weights are here from now on; for errors see `read_graph_with_weights`."""
        model = read_graph_with_weights(path)
        for tensor in model.graph.initializer:
            content = np.frombuffer(tensor.raw_data, np.uint8)
            if content.nbytes >= _MIN_EXTERNAL_BYTES and content.nbytes == _tensor_bytes(
                tensor
            ):  # else several numbers share a byte
                tensor.ClearField("raw_data")
                self._take(tensor, content)
        light = type(model)()
        light.CopyFrom(model)  # a graph gives nothing back before it goes itself
        return light

    def array(self, tensor: Any) -> Array:
        """The content of a graph's tensor."""
        if tensor.data_location != TensorProto.EXTERNAL:
            small: Array = numpy_helper.to_array(tensor)
            return small
        kind = np.dtype(helper.tensor_dtype_to_np_dtype(tensor.data_type))
        large: Array = self._contents[tensor.external_data[0].value].view(kind).reshape(tuple(tensor.dims))
        return large

    def write(self, tensor: Any, name: str, content: Array) -> None:
        """Make a graph's tensor the one of a name and a content."""
        if content.nbytes < _MIN_EXTERNAL_BYTES:
            tensor.CopyFrom(numpy_helper.from_array(content, name))
            return
        tensor.name, tensor.data_type = name, helper.np_dtype_to_tensor_dtype(content.dtype)
        tensor.dims.extend(content.shape)
        self._take(tensor, np.ascontiguousarray(content).reshape(-1).view(np.uint8))

    def _take(self, tensor: Any, content: Array) -> None:
        name = f"weights/{len(self._contents)}"
        self._contents[name] = content
        tensor.data_location = TensorProto.EXTERNAL
        for key, value in (("location", name), ("offset", "0"), ("length", str(content.nbytes))):
            tensor.external_data.add(key=key, value=value)


def _tensor_bytes(tensor: Any) -> int:
    size = int(helper.tensor_dtype_to_np_dtype(tensor.data_type).itemsize)
    return size * math.prod(map(int, tensor.dims))


logger = logging.getLogger(__name__)

_MEMORY_FACTOR = 3
"""So many times its weights have to be free: while a graph is opened, they are there more than twice."""

TensorNames = Sequence[Sequence[str]]
Join = Callable[[Sequence[Any], TensorNames, TensorNames, ExternalWeights], tuple[Any, ExternalWeights, TensorNames]]
"""Makes one graph of several.

It is given the names of each one's inputs and outputs in the manifest's order, and their large weights; it tells the
weights of the new one, and what those outputs are called before the place of their member is put in front.
"""


def in_one_session(fold: FusionGroup) -> Model | None:
    """A session of all models; None comes back where one is more than a session.

    Raises:
        Exception: whatever ONNX and ONNX Runtime raise.
    """

    def join(
        graphs: Sequence[Any], taken: TensorNames, answers: TensorNames, weights: ExternalWeights
    ) -> tuple[Any, ExternalWeights, TensorNames]:
        return merge_graphs(graphs, taken), weights, answers

    return _create_fused_model(join, fold)


def with_common_operators(fold: FusionGroup) -> Model | None:
    """A session in which an operator computes for all members; see `in_one_session`."""
    if fold.device.kind is not DeviceKind.GPU and fold.file_bytes > MAX_SMALL_GROUP_BYTES:
        return None  # it would wait for its weights, and not for its operators

    def join(
        graphs: Sequence[Any], taken: TensorNames, answers: TensorNames, weights: ExternalWeights
    ) -> tuple[Any, ExternalWeights, TensorNames]:
        ways = (zip(map(io_names, graphs), names, strict=True) for names in (taken, answers))
        if any(len({tuple(map(own.index, wanted)) for own, wanted in way}) > 1 for way in ways):
            raise UnstackableError("members that take or give tensors in another order")
        rows = {name: spec.shape for name, spec in zip(taken[0], fold.inputs, strict=True)}
        made = ExternalWeights()
        whole = stack_graphs(graphs, rows, answers[0], weights.array, made.write)
        return whole, made, [answers[0]] * len(graphs)

    return _create_fused_model(join, fold)


def _create_fused_model(join: Join, fold: FusionGroup) -> Model | None:
    """A session of what `join` makes of their graphs."""
    sessions = [model for model in fold.models if isinstance(model, OnnxModel) and model.has_plain_io]
    if len(sessions) < len(fold.models):
        return None
    if (needed := _MEMORY_FACTOR * fold.file_bytes) > (free := available_memory()):
        logger.info("a way to compute a fold is left out: it needs %d MiB, %d are free", needed >> 20, free >> 20)
        return None
    taken, wanted = [model.input_names for model in sessions], [model.output_names for model in sessions]
    graph, weights, answers = _read_and_join(join, fold.paths, taken, wanted)
    given = [f"{i}/{name}" for i, names in enumerate(answers) for name in names]
    outputs = fold.outputs_of_all
    own = fold.members[0].model_copy(
        update={
            "inputs": dict(zip([spec.name for spec in fold.inputs], [f"0/{name}" for name in taken[0]], strict=True)),
            "outputs": dict(zip([spec.name for spec in outputs], given, strict=True)),
        }
    )
    path, weights_apart = fold.paths[0], weights.contents
    return OnnxModel(own, path, fold.inputs, outputs, fold.device, changed=graph, weights=weights_apart)


def _read_and_join(
    join: Join, paths: Sequence[Path], taken: TensorNames, answers: TensorNames
) -> tuple[Any, ExternalWeights, TensorNames]:
    """In a function of its own, so that what was read is forgotten before the session is opened."""
    weights = ExternalWeights()
    return join([weights.read(path) for path in paths], taken, answers, weights)


def merge_graphs(graphs: Sequence[Any], inputs: Sequence[Sequence[str]]) -> Any:
    """One graph of several, whose tensors are called as before behind their place: `0/`, `1/` and so on.

    Args:
        graphs: Of the same operator sets; they are changed.
        inputs: Names of each one's inputs; those in the same place become one, called as the first graph's.

    Raises:
        ValueError: They use different operator sets.
    """
    shared = [f"0/{name}" for name in inputs[0]]
    whole: Any = None
    for i, (model, names) in enumerate(zip(graphs, inputs, strict=True)):
        remove_zipmaps(model)
        weights = {tensor.name for tensor in model.graph.initializer}
        taken = [value for value in model.graph.input if value.name not in weights]
        del model.graph.input[:]
        model.graph.input.extend(taken)
        prefixed = compose.add_prefix(model, f"{i}/")
        graph = prefixed.graph
        if whole is None:
            whole = prefixed
            continue
        if {(x.domain, x.version) for x in prefixed.opset_import} != {
            (x.domain, x.version) for x in whole.opset_import
        }:
            raise ValueError("members use different operator sets")
        for name, common in zip(names, shared, strict=True):
            rename_tensor(graph, f"{i}/{name}", common)
        for part in ("node", "initializer", "sparse_initializer", "value_info", "output"):
            getattr(whole.graph, part).extend(getattr(graph, part))
        whole.functions.extend(prefixed.functions)
    return whole
