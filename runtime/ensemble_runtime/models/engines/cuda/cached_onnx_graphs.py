"""Gives CUDA graphs to an ONNX member with a variable axis, as `cached_graphs` does for torch.

ONNX Runtime captures a session's runs itself, so the cache of `models.modules` cannot hold them. The graphs get a
second session: their arena must never be trimmed, and the first session remains the reference for each new shape.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Sequence
from copy import copy
from functools import partial

from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.engines.cuda.capture_lock import CAPTURE_LOCK
from ensemble_runtime.models.engines.cuda.onnx_graphs import OnnxCompiler
from ensemble_runtime.models.engines.cuda.streams import BlockingStreamModel, StreamProgram

logger = logging.getLogger(__name__)

MAX_MODEL_BYTES = 2**29
"""The second session holds the weights again, and a larger model spends little of its time on launching kernels."""
MAX_GRAPHS = 64
_GRAPH_BYTES = 2**22
"""An estimate of the driver's memory for a graph of a thousand kernels."""
_CALLS_BEFORE_CAPTURE = 3
_MAX_COUNTED_SHAPES = 1024

_Shapes = tuple[tuple[int, ...], ...]


class CachedOnnxGraphModel:
    """A model that replays graphs for its common shapes. Use it in one thread."""

    def __init__(self, name: str, model: OnnxModel, tolerance: float) -> None:
        """Open the second session.

        Raises:
            EnsembleError: ONNX Runtime cannot capture the model, for example because some operators run on CPU.
        """
        self._name = name
        self._reference = model
        self._tolerance = tolerance
        self._streamed = BlockingStreamModel(model, (), {}, partial(OnnxCompiler, copy(model), graphs=True))
        self._programs: dict[_Shapes, StreamProgram] = {}
        self._calls: Counter[_Shapes] = Counter()
        self._spare_graphs = MAX_GRAPHS
        self._largest_shapes: _Shapes = ()
        """Those of the first graph. Smaller ones reuse its activations."""
        self._buffer_bytes = 0

    @property
    def spare_bytes(self) -> int:
        """The GPU memory that the graphs of further shapes may take."""
        return self._spare_graphs * (self._buffer_bytes + _GRAPH_BYTES)

    def warm_up(self, batches: Sequence[Sequence[Array]], *, captures_on_demand: bool) -> bool:
        """Capture some batches, and return whether the model allows that. The first one sets the cache's budget."""
        for batch in batches:
            outputs = self._reference.predict(batch)
            if not self._largest_shapes:
                self._largest_shapes = _list_shapes(batch)
                self._buffer_bytes = sum(values.nbytes for values in (*batch, *outputs))
            self._capture(batch, outputs)
        if not captures_on_demand:
            self._spare_graphs = 0
        return bool(self._programs)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        shapes = _list_shapes(inputs)
        program = self._programs.get(shapes)
        if program is not None:
            return self._streamed.run_from_host(program, inputs)
        outputs = self._reference.predict(inputs)
        if self._is_capture_due(shapes):
            with CAPTURE_LOCK.reserve():
                self._capture(inputs, outputs)
        return outputs

    def _is_capture_due(self, shapes: _Shapes) -> bool:
        if not self._spare_graphs or not all(map(_fits_within, shapes, self._largest_shapes)):
            return False
        if len(self._calls) >= _MAX_COUNTED_SHAPES:
            self._calls.clear()
        self._calls[shapes] += 1
        return self._calls[shapes] == _CALLS_BEFORE_CAPTURE

    def _capture(self, inputs: Sequence[Array], expected: Sequence[Array]) -> None:
        """Keep a graph for these shapes if it reproduces the reference's outputs."""
        if not self._spare_graphs:
            return
        self._spare_graphs -= 1  # ONNX Runtime never frees a graph
        shapes = _list_shapes(inputs)
        try:
            program = self._streamed.compile_program(inputs, expected, [len(inputs[0])])
        except Exception as error:  # ONNX Runtime may raise anything, and its session may then be unusable
            logger.info("member '%s' captures no further CUDA graphs: %s", self._name, summarize_error(error))
            self._spare_graphs = 0
            return
        replayed = self._streamed.run_from_host(program, inputs)
        if relative_difference(expected, replayed, self._tolerance) <= self._tolerance:
            self._programs[shapes] = program
        else:
            logger.info("member '%s' runs the shapes %s without a CUDA graph, which differs", self._name, shapes)


def _list_shapes(inputs: Sequence[Array]) -> _Shapes:
    return tuple(values.shape for values in inputs)


def _fits_within(shape: Sequence[int], largest: Sequence[int]) -> bool:
    return all(size <= limit for size, limit in zip(shape, largest, strict=True))
