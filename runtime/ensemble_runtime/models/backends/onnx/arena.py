"""Keeps the GPU arena of a session at the size that its largest batch needs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import onnxruntime

from ensemble_runtime.models.backends.base import Array


class ArenaTrimmer:
    """Empties a session's arena before a batch that is larger than all earlier ones.

    The arena cannot join its blocks. Batches of increasing size would each add new ones, and the total would depend on
    their order, which no profile can predict. A session with CUDA graphs must not be trimmed.
    """

    def __init__(self) -> None:
        self._first_inputs: dict[str, Array] | None = None
        self._largest_bytes = 0
        self._options = onnxruntime.RunOptions()
        self._options.add_run_config_entry("memory.enable_memory_arena_shrinkage", "gpu:0")

    def run(self, session: Any, names: Sequence[str], inputs: Mapping[str, Array]) -> Sequence[Any]:
        """Run a batch in the session."""
        size = sum(values.nbytes for values in inputs.values())
        if size > self._largest_bytes and self._first_inputs is not None:
            # ONNX Runtime frees blocks only at the end of a run, so a small batch is repeated for that.
            session.run(names, self._first_inputs, self._options)
        self._largest_bytes = max(self._largest_bytes, size)
        outputs: Sequence[Any] = session.run(names, inputs)
        if self._first_inputs is None:
            self._first_inputs = {name: values.copy() for name, values in inputs.items()}
        return outputs
