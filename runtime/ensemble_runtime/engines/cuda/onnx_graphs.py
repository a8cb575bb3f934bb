"""ONNX members as programs on a GPU: sessions bound to memory there, captured as CUDA graphs where that can be.

As https://onnxruntime.ai/docs/execution-providers/CUDA-ExecutionProvider.html and ONNX Runtime's sources have it:

- a graph needs fixed addresses, and one of each shape has an id of its own;
- the first run with an id captures it, in which time no other thread may use the device, nor may the session take more
  of its memory. It runs twice beforehand by itself, which does not always suffice: so it is run here as well, as id -1;
- it belongs to the thread that captured it: in another the same run would be captured again;
- from then on a run queues it, and need not wait for the device (older releases do all the same).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from math import prod
from typing import Any

import onnxruntime

from ensemble_runtime.backends.onnx.graph import sum_name
from ensemble_runtime.backends.onnx.model import OnnxModel, run_options
from ensemble_runtime.devices.cuda import Stream
from ensemble_runtime.engines.cuda.memory import DeviceRows
from ensemble_runtime.engines.fusion.sums import SumTerms

Run = Callable[[], None]

_WARM_UP_RUNS = 2


class OnnxCompiler:
    """Programs of one model, which share its session."""

    def __init__(self, model: OnnxModel, stream: Stream, *, graphs: bool, terms: Sequence[SumTerms] = ()) -> None:
        """Open the model's session anew, to compute in a stream, also the sums that `terms` make of its outputs.

        Raises:
            EnsembleError: it cannot be opened so, e.g. since some of its operators compute on cores.
        """
        self._model, self._graphs, self._ids = model, graphs, count(1)  # 0 is ONNX Runtime's own
        self._session = model.reopen(stream.handle, graphs=graphs, terms=terms)
        self._output_names = [*model.output_names, *map(sum_name, range(len(terms)))]

    def runs(self, inputs: Sequence[DeviceRows], outputs: Sequence[DeviceRows], sizes: Sequence[int]) -> list[Run]:
        """See `Compiler.runs`. What is no graph waits for what it computes."""
        largest_first = [self._bound(inputs, outputs, size) for size in reversed(sizes)]  # the others find room there
        return largest_first[::-1]

    def _bound(self, inputs: Sequence[DeviceRows], outputs: Sequence[DeviceRows], size: int) -> Run:
        session, model = self._session, self._model
        binding = session.io_binding()
        shapes = {tensor.name: tensor.shape[1:] for tensor in (*session.get_inputs(), *session.get_outputs())}
        for bind, names, tensors in (
            (binding.bind_input, model.input_names, inputs),
            (binding.bind_output, self._output_names, outputs),
        ):
            for name, rows in zip(names, tensors, strict=True):
                bind(name, "cuda", 0, rows.dtype, (size, *_row_shape(shapes[name], rows)), rows.at(0))
        if not self._graphs:
            run = partial(session.run_with_iobinding, binding, onnxruntime.RunOptions())
            run()  # libraries choose their kernels
            return run
        uncaptured, options = run_options("-1"), run_options(str(next(self._ids)))
        for _ in range(_WARM_UP_RUNS):
            session.run_with_iobinding(binding, uncaptured)
        session.run_with_iobinding(binding, options)
        # From now on: the device would idle until this thread has awaited it and queued the next batch.
        options.add_run_config_entry("disable_synchronize_execution_providers", "1")
        return partial(session.run_with_iobinding, binding, options)


def _row_shape(found: Sequence[Any], rows: DeviceRows) -> Sequence[int]:
    """As the model has it, which may differ by axes of length 1, where it says."""
    known = all(isinstance(size, int) for size in found) and prod(found) == prod(rows.shape[1:])
    return found if known else rows.shape[1:]
