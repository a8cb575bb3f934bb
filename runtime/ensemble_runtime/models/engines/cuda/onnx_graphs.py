"""The engines that run an ONNX session on a CUDA stream with bound device buffers, with or without CUDA graphs.

These constraints follow from https://onnxruntime.ai/docs/execution-providers/CUDA-ExecutionProvider.html and from ONNX
Runtime's source:

- A graph needs fixed addresses, and each shape needs its own graph ID.
- The first run with an ID captures the graph. Meanwhile, no other thread may use the device, and the session may not
  allocate. ONNX Runtime's own two warm-up runs do not always suffice, so more are made here with ID -1.
- A graph belongs to the thread that captured it. The same run in another thread would capture it again.
- Later runs enqueue the graph and need not wait for the device, although older releases do.
- Nothing prevents the capture of an operator whose output shape depends on values. The graph would freeze that shape.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from math import prod
from typing import Any

import numpy as np
import onnxruntime

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array, Model, SumTerms
from ensemble_runtime.models.backends.onnx.graph import sum_name, walk_nodes
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.backends.onnx.provider import read_release, run_options
from ensemble_runtime.models.devices.cuda import Stream
from ensemble_runtime.models.engines.base import Engine
from ensemble_runtime.models.engines.cuda.memory import DeviceRows
from ensemble_runtime.models.engines.cuda.onnx_shapes import fold_static_shapes
from ensemble_runtime.models.engines.cuda.streams import CompilerFactory

Run = Callable[[], None]

_WARM_UP_RUNS = 2
_MIN_GRAPH_RELEASE = (1, 30)
"""Earlier graphs read a pinned buffer that runs of other shapes reuse (microsoft/onnxruntime, pull request 32121)."""
_DATA_DEPENDENT_OPERATORS = ("Compress", "NonMaxSuppression", "NonZero", "RemovePadding", "Unique")
"""These read the size of their output back from the device. Other operators get theirs through a copy to the host that
is a node of its own, and ONNX Runtime rejects such a graph itself."""


class OnnxStreamEngine(Engine[Model, CompilerFactory]):
    """Runs the session on a stream, and waits for each batch."""

    priority = 20
    _graphs = False

    def applies(self, target: Model) -> bool:
        return isinstance(target, OnnxModel) and target.has_plain_io

    def build(self, target: Model) -> CompilerFactory:
        assert isinstance(target, OnnxModel)
        return partial(OnnxCompiler, target, graphs=self._graphs)


class OnnxGraphEngine(OnnxStreamEngine):
    """Captures a CUDA graph of the session for each batch size."""

    priority = 10
    _graphs = True

    def applies(self, target: Model) -> bool:
        if read_release() < _MIN_GRAPH_RELEASE or not super().applies(target):
            return False
        assert isinstance(target, OnnxModel)
        return not target.has_operator(*_DATA_DEPENDENT_OPERATORS)


class OnnxCompiler:
    """Compiles one ONNX model for several batch sizes, which share its session."""

    def __init__(self, model: OnnxModel, stream: Stream, *, graphs: bool, terms: Sequence[SumTerms] = ()) -> None:
        """Reopen the model's session on a stream, with extra outputs for the sums that `terms` define.

        Raises:
            EnsembleError: The session cannot be opened, for example because some operators run on CPU.
        """
        self._model, self._ids = model, count(1)  # ONNX Runtime reserves ID 0
        self.replays_graphs = graphs
        reopen = partial(model.reopen, stream.handle, graphs=graphs, terms=terms)
        try:
            self._session = reopen()
        except ModelInvalidError:
            folded = fold_static_shapes(model) if graphs else None
            if folded is None:
                raise
            self._session = reopen(changed=folded)
        self._output_names = [*model.output_names, *map(sum_name, range(len(terms)))]

    def compile(self, inputs: Sequence[DeviceRows], outputs: Sequence[DeviceRows], sizes: Sequence[int]) -> list[Run]:
        """See `StreamCompiler.compile`. Without CUDA graphs, each run waits for its result."""
        _reject_host_inputs(self._model)
        # smaller sizes reuse its memory
        largest_first = [self._bind(inputs, outputs, size) for size in reversed(sizes)]
        return largest_first[::-1]

    def run_from_host(self, inputs: Sequence[Array], outputs: Sequence[DeviceRows]) -> None:
        """Run on host arrays of any shape without a graph, and leave the outputs on the device."""
        binding, arrays = self._session.io_binding(), [np.ascontiguousarray(x) for x in inputs]
        for name, array in zip(self._model.input_names, arrays, strict=True):
            binding.bind_input(name, "cpu", 0, array.dtype, array.shape, array.ctypes.data)
        for name, rows in zip(self._output_names, outputs, strict=True):
            binding.bind_output(name, "cuda", 0, rows.dtype, (len(arrays[0]), *rows.shape[1:]), rows.at(0))
        self._session.run_with_iobinding(binding, onnxruntime.RunOptions())

    def _bind(self, inputs: Sequence[DeviceRows], outputs: Sequence[DeviceRows], size: int) -> Run:
        session, model = self._session, self._model
        binding = session.io_binding()
        shapes = {tensor.name: tensor.shape[1:] for tensor in (*session.get_inputs(), *session.get_outputs())}
        for bind, names, tensors in (
            (binding.bind_input, model.input_names, inputs),
            (binding.bind_output, self._output_names, outputs),
        ):
            for name, rows in zip(names, tensors, strict=True):
                bind(name, "cuda", 0, rows.dtype, (size, *_row_shape(shapes[name], rows)), rows.at(0))
        if not self.replays_graphs:
            run = partial(session.run_with_iobinding, binding, onnxruntime.RunOptions())
            run()  # lets the libraries select their kernels
            return run
        uncaptured, options = run_options("-1"), run_options(str(next(self._ids)))
        for _ in range(_WARM_UP_RUNS):
            session.run_with_iobinding(binding, uncaptured)
        session.run_with_iobinding(binding, options)
        # If later runs synchronized, the device would idle until this thread had enqueued the next batch.
        options.add_run_config_entry("disable_synchronize_execution_providers", "1")
        return partial(session.run_with_iobinding, binding, options)


def _reject_host_inputs(model: OnnxModel) -> None:
    """Raise if the session reads an input on the host, such as a length. A binding copies such an input only once."""
    session = model.session
    if not hasattr(session, "get_input_memory_infos"):  # in an older release, only verification finds such an input
        return
    memories = zip(session.get_inputs(), session.get_input_memory_infos(), strict=True)
    on_host = {tensor.name for tensor, memory in memories if memory.name == "Cpu"}
    if not on_host:
        return
    # An input that no node reads is reported on the host too.
    for node in walk_nodes(model.copy_graph()):
        for name in on_host.intersection(node.input):
            raise ModelInvalidError(f"input '{name}' is read on the CPU")


def _row_shape(declared: Sequence[Any], rows: DeviceRows) -> Sequence[int]:
    """Return the model's row shape if it is static. It may differ from the buffer's by axes of length 1."""
    is_static = all(isinstance(size, int) for size in declared) and prod(declared) == prod(rows.shape[1:])
    return declared if is_static else rows.shape[1:]
