"""Keeps the weights of a reference model in a file, while an engine computes its batches.

ONNX Runtime copies and repacks a graph's initializers, but never its inputs. The large weights therefore
become inputs, which are views of an entry of the engine cache. Such a session opens in a fraction of the time. Its
pages are shared by all processes, and the kernel may reclaim them. It computes more slowly than an ordinary session.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.data.storage.artifacts import ArtifactCache, unmap_pages
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import is_out_of_memory, summarize_error

logger = logging.getLogger(__name__)

_ARTIFACT = "weights as inputs"
_MIN_WEIGHT_BYTES = 2**16
_ALIGNMENT = 64
_INDEX_SIZE_BYTES = 8
_FLOAT = 1  # onnx.TensorProto.DataType


class MappedWeights:
    """A graph that takes its large weights as inputs, and those weights.

    The entry holds the weights, the graph, an index in JSON, and the size of the index.
    """

    def __init__(self, entry: memoryview) -> None:
        self._entry = entry
        index_bytes = int.from_bytes(entry[-_INDEX_SIZE_BYTES:])
        index_start = len(entry) - _INDEX_SIZE_BYTES - index_bytes
        index = json.loads(bytes(entry[index_start:-_INDEX_SIZE_BYTES]))
        self.graph = bytes(entry[index["graph"] : index_start])
        self.weights: dict[str, Array] = {}
        for name, offset, shape in index["weights"]:
            self.weights[name] = np.frombuffer(entry, np.float32, math.prod(shape), offset).reshape(shape)

    @classmethod
    def read(cls, path: Path) -> MappedWeights | None:
        """Return what `write` has stored for a model file, if the engine cache has it."""
        entry = ArtifactCache(path).read(_ARTIFACT)
        return None if entry is None else cls(entry)

    @staticmethod
    def write(path: Path) -> None:
        """Store a model file in this form, if the engine cache has the capacity."""
        artifacts = ArtifactCache(path)
        if artifacts.is_enabled:
            artifacts.write(_ARTIFACT, memoryview(_encode_model(path)))

    def unmap_pages(self) -> None:
        """Stop counting the weights as this process's memory, until they are read again."""
        unmap_pages(self._entry)


def _encode_model(path: Path) -> bytearray:
    from onnx import helper

    from ensemble_runtime.models.backends.onnx.graph import read_graph_with_weights

    model = read_graph_with_weights(path)
    graph = model.graph
    declared = {value.name for value in graph.input}  # older exporters list the weights as inputs too
    content = bytearray()
    weights = []
    for position in reversed(range(len(graph.initializer))):
        tensor = graph.initializer[position]
        values = tensor.raw_data
        if tensor.data_type != _FLOAT or len(values) < _MIN_WEIGHT_BYTES:
            continue
        content += bytes(-len(content) % _ALIGNMENT)
        weights.append((tensor.name, len(content), list(tensor.dims)))
        content += values
        if tensor.name not in declared:
            graph.input.append(helper.make_tensor_value_info(tensor.name, _FLOAT, tensor.dims))
        del graph.initializer[position]

    index = json.dumps({"weights": weights, "graph": len(content)}).encode()
    content += model.SerializeToString() + index + len(index).to_bytes(_INDEX_SIZE_BYTES)
    return content


class MappedSession:
    """A session of `MappedWeights`, with the methods of ONNX Runtime's that a model uses."""

    def __init__(self, mapped: MappedWeights, session: Any, open_ordinary: Callable[[], Any]) -> None:
        """Wrap a session of `mapped.graph`. Unless it is put on standby first, runs use an ordinary session."""
        self._mapped = mapped
        self._session = session
        self._open_ordinary = open_ordinary
        self._ordinary: Any = None
        self._is_standby = False
        self._has_run_mapped = False
        self.get_outputs = session.get_outputs
        self.get_providers = session.get_providers
        mapped.unmap_pages()  # the checksum has read them

    def get_inputs(self) -> list[Any]:
        """Return the inputs of the original graph."""
        return [tensor for tensor in self._session.get_inputs() if tensor.name not in self._mapped.weights]

    def run(self, names: Sequence[str], inputs: Mapping[str, Array], options: Any = None) -> Any:
        """Return the named outputs."""
        if not self._is_standby:
            self._ordinary = self._ordinary or self._open_ordinary()
            return self._ordinary.run(names, inputs, options)
        try:
            outputs = self._session.run(names, {**self._mapped.weights, **inputs}, options)
        except Exception as error:  # ONNX Runtime's errors have no common base
            if self._has_run_mapped or is_out_of_memory(error):
                raise
            # Without constant weights, the graph is optimized differently, and may not run at all.
            ordinary = self._open_ordinary()
            outputs = ordinary.run(names, inputs, options)  # if this fails too, the batch is at fault
            logger.warning("a reference model keeps its weights in memory, because: %s", summarize_error(error))
            self._ordinary = ordinary
            self._is_standby = False
        else:
            self._has_run_mapped = True
        finally:
            self._mapped.unmap_pages()
        return outputs

    def stand_by(self) -> None:
        """Close the ordinary session, and compute with the mapped weights from now on."""
        self._is_standby = True
        self._ordinary = None
