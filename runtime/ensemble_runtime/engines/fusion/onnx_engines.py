"""Fusion engines for ONNX members, which compute a whole group in one ONNX Runtime call.

This module imports `onnx`, which the processes of unfused members do not need.
"""

from __future__ import annotations

import logging
import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from onnx import TensorProto, compose, helper, numpy_helper

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.onnx.graph import io_names, read_graph_with_weights, remove_zipmaps, rename_tensor
from ensemble_runtime.backends.onnx.model import OnnxModel
from ensemble_runtime.devices.resources import available_memory
from ensemble_runtime.engines.base import Engine, UnstackableError
from ensemble_runtime.engines.fusion.group import FusionGroup
from ensemble_runtime.engines.fusion.onnx_stacking import stack_graphs

logger = logging.getLogger(__name__)

_MEMORY_FACTOR = 3
"""The free memory required, as a multiple of the weights. Creating a session holds more than two copies."""
_MIN_EXTERNAL_BYTES = 2**16
"""Smaller tensors stay in the graph. They include shapes and axes, which ONNX Runtime needs for shape inference."""

TensorNames = Sequence[Sequence[str]]
"""For each member, the names of its inputs or outputs in the manifest's order."""


class ExternalWeights:
    """Holds large initializers outside their graphs, since a serialized graph is limited to 2 GB.

    The weights then exist once, however often a graph is copied or merged, until ONNX Runtime takes them over.
    """

    def __init__(self) -> None:
        """Start empty."""
        self._contents: dict[str, Array] = {}

    @property
    def contents(self) -> Mapping[str, Array]:
        """The raw bytes, by the external-data location that the graphs refer to."""
        return self._contents

    def read(self, path: Path) -> Any:
        """Read a graph and take over its large weights; see `read_graph_with_weights` for errors."""
        model = read_graph_with_weights(path)
        for tensor in model.graph.initializer:
            content = np.frombuffer(tensor.raw_data, np.uint8)
            # The sizes differ for packed sub-byte types.
            if content.nbytes >= _MIN_EXTERNAL_BYTES and content.nbytes == _tensor_bytes(tensor):
                tensor.ClearField("raw_data")
                self._externalize(tensor, content)
        stripped = type(model)()
        stripped.CopyFrom(model)  # a protobuf message frees its memory only when it is destroyed
        return stripped

    def array(self, tensor: Any) -> Array:
        """Return the value of an initializer."""
        if tensor.data_location != TensorProto.EXTERNAL:
            small: Array = numpy_helper.to_array(tensor)
            return small
        dtype = np.dtype(helper.tensor_dtype_to_np_dtype(tensor.data_type))
        large: Array = self._contents[tensor.external_data[0].value].view(dtype).reshape(tuple(tensor.dims))
        return large

    def write(self, tensor: Any, name: str, content: Array) -> None:
        """Set the name and value of an initializer."""
        if content.nbytes < _MIN_EXTERNAL_BYTES:
            tensor.CopyFrom(numpy_helper.from_array(content, name))
            return
        tensor.name, tensor.data_type = name, helper.np_dtype_to_tensor_dtype(content.dtype)
        tensor.dims.extend(content.shape)
        self._externalize(tensor, np.ascontiguousarray(content).reshape(-1).view(np.uint8))

    def _externalize(self, tensor: Any, content: Array) -> None:
        name = f"weights/{len(self._contents)}"
        self._contents[name] = content
        tensor.data_location = TensorProto.EXTERNAL
        for key, value in (("location", name), ("offset", "0"), ("length", str(content.nbytes))):
            tensor.external_data.add(key=key, value=value)


def _tensor_bytes(tensor: Any) -> int:
    size = int(helper.tensor_dtype_to_np_dtype(tensor.data_type).itemsize)
    return size * math.prod(map(int, tensor.dims))


class _OnnxFusionEngine(Engine[FusionGroup, Model]):
    """Creates one session from the members' graphs."""

    propagates_out_of_memory = True

    def applies(self, target: FusionGroup) -> bool:
        """See `Engine.applies`."""
        return all(isinstance(model, OnnxModel) and model.has_plain_io for model in target.models)

    def build(self, target: FusionGroup) -> Model | None:
        """See `Engine.build`."""
        if (needed := _MEMORY_FACTOR * target.file_bytes) > (free := available_memory()):
            logger.info("engine '%s' needs %d MiB of memory, but only %d are free", self.name, needed >> 20, free >> 20)
            return None
        models = [model for model in target.models if isinstance(model, OnnxModel)]
        input_names = [model.input_names for model in models]
        graph, weights, output_names = self._join(target, input_names, [model.output_names for model in models])
        fused_names = [f"{i}/{name}" for i, names in enumerate(output_names) for name in names]
        inputs, outputs = target.inputs, target.fused_outputs
        member = target.members[0].model_copy(
            update={
                "inputs": {spec.name: f"0/{name}" for spec, name in zip(inputs, input_names[0], strict=True)},
                "outputs": {spec.name: name for spec, name in zip(outputs, fused_names, strict=True)},
            }
        )
        path = target.paths[0]
        return OnnxModel(member, path, inputs, outputs, target.device, changed=graph, weights=weights.contents)

    @abstractmethod
    def _join(
        self, group: FusionGroup, inputs: TensorNames, outputs: TensorNames
    ) -> tuple[Any, ExternalWeights, TensorNames]:
        """Read the graphs, and return the fused one, its large weights, and its output names without member prefix."""


class MergedOnnxEngine(_OnnxFusionEngine):
    """Puts the members' graphs into one, in which they share only the inputs."""

    priority = 20

    def _join(
        self, group: FusionGroup, inputs: TensorNames, outputs: TensorNames
    ) -> tuple[Any, ExternalWeights, TensorNames]:
        weights = ExternalWeights()
        return merge_graphs([weights.read(path) for path in group.paths], inputs), weights, outputs


class StackedOnnxEngine(_OnnxFusionEngine):
    """Stacks the members' weights, so that each operator computes for all of them."""

    priority = 10

    def applies(self, target: FusionGroup) -> bool:
        """See `Engine.applies`."""
        return super().applies(target) and target.can_gain_from_stacking

    def _join(
        self, group: FusionGroup, inputs: TensorNames, outputs: TensorNames
    ) -> tuple[Any, ExternalWeights, TensorNames]:
        weights, stacked_weights = ExternalWeights(), ExternalWeights()
        graphs = [weights.read(path) for path in group.paths]
        for names in (inputs, outputs):
            pairs = zip(map(io_names, graphs), names, strict=True)
            if len({tuple(map(declared.index, used)) for declared, used in pairs}) > 1:
                raise UnstackableError("the members order their inputs or outputs differently")
        rows = {name: spec.shape for name, spec in zip(inputs[0], group.inputs, strict=True)}
        graph = stack_graphs(graphs, rows, outputs[0], weights.array, stacked_weights.write)
        return graph, stacked_weights, [outputs[0]] * len(graphs)


def merge_graphs(graphs: Sequence[Any], inputs: TensorNames) -> Any:
    """Return one graph that contains all, with tensor names prefixed by the member: `0/`, `1/`, ...

    Args:
        graphs: Models with the same opsets, which are modified in place.
        inputs: The input names of each. Inputs at the same position become one, named as in the first graph.

    Raises:
        ValueError: The graphs use different opsets.
    """
    shared = [f"0/{name}" for name in inputs[0]]
    merged: Any = None
    for i, (model, names) in enumerate(zip(graphs, inputs, strict=True)):
        remove_zipmaps(model)
        weights = {tensor.name for tensor in model.graph.initializer}
        real_inputs = [value for value in model.graph.input if value.name not in weights]
        del model.graph.input[:]
        model.graph.input.extend(real_inputs)
        prefixed = compose.add_prefix(model, f"{i}/")
        graph = prefixed.graph
        if merged is None:
            merged = prefixed
            continue
        if _opsets(prefixed) != _opsets(merged):
            raise ValueError("members use different operator sets")
        for name, common in zip(names, shared, strict=True):
            rename_tensor(graph, f"{i}/{name}", common)
        for part in ("node", "initializer", "sparse_initializer", "value_info", "output"):
            getattr(merged.graph, part).extend(getattr(graph, part))
        merged.functions.extend(prefixed.functions)
    return merged


def _opsets(model: Any) -> set[tuple[str, int]]:
    return {(opset.domain, opset.version) for opset in model.opset_import}
