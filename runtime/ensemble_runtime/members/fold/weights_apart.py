"""Large weights of ONNX graphs, held apart from them: with all of its weights a graph ends at 2 GB.

So they are there once, however often the graph is copied or becomes a part of another, until ONNX Runtime has them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from onnx import TensorProto, helper, numpy_helper

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.onnx.graph import read_graph_with_weights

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
