"""Gives CUDA graphs to a torch member whose shapes are not known at load time, with the cache of `models.modules`.

A shape runs eagerly until it has occurred a few times. The other cells of the process then pause for its capture.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch

from ensemble_runtime.models.backends.base import Array, ModuleWrapping
from ensemble_runtime.models.engines.base import UnsupportedBatchError
from ensemble_runtime.models.engines.cuda.capture_lock import CAPTURE_LOCK
from ensemble_runtime.models.modules.conventions import Convention, read_tf32_flags
from ensemble_runtime.models.modules.runner import ModuleRunner
from ensemble_runtime.models.modules.trees import Tree, flatten, rebuild

_DEVICE = torch.device("cuda", 0)
_MAX_CONSTANT_BYTES = 2**12
"""All arguments but the tensors are part of a graph's key, which the runner keeps."""
_WARM_UP_RUNS = 4
"""A runner captures a shape after its third call, so the last run shows whether there is a graph."""


class _DeferringRunner(ModuleRunner):
    """Only notes that a shape is due. Its caller may hold a lock for which a batch of another cell waits."""

    def __init__(self, name: str, module: Any, function: Callable[..., Any]) -> None:
        convention = Convention(tf32_flags=read_tf32_flags())
        super().__init__(name, module, function, convention, _DEVICE, max_rows=1)
        self.due_shapes: set[Hashable] = set()
        self.has_device_alone = False

    def capture(self, arguments: Tree, expected: Tree) -> None:
        assert self.graphs is not None
        if self.uses_graphs and not self.graphs.is_full and self.get_traits(arguments).can_capture:
            self.due_shapes.add(arguments.describe_shapes())

    def call(self, *args: Any, **kwargs: Any) -> Any:
        """Call the function or replay its graph. The result is valid until the next call."""
        with torch.inference_mode(False), torch.no_grad():
            arguments = flatten((args, kwargs))
            if not arguments.tensors or len(arguments.skeleton) > _MAX_CONSTANT_BYTES:
                raise UnsupportedBatchError("its rows are not tensors")
            arguments = arguments.with_tensors(tensor.to(_DEVICE) for tensor in arguments.tensors)
            output = self.launch(arguments)
            is_due = self.has_device_alone and arguments.describe_shapes() in self.due_shapes
            if is_due and not self.has_replayed:
                super().capture(arguments, output)
            return rebuild(output, _DEVICE)


class CachedGraphModel:
    """A model that replays graphs for its common shapes. Use it in one thread, which has a stream of its own."""

    def __init__(self, name: str, model: ModuleWrapping) -> None:
        """`model` has just run, so the TF32 flags of the process are its own."""

        def wrap(module: Any, function: Callable[..., Any]) -> Callable[..., Any]:
            self._runner = _DeferringRunner(name, module, function)
            return self._runner.call

        self._model = model.wrap_module(wrap)

    @property
    def spare_bytes(self) -> int:
        """The GPU memory that the graphs of further shapes may take."""
        graphs = self._runner.graphs
        assert graphs is not None
        return max(0, int(graphs.limit_bytes - graphs.used_bytes)) if self._runner.captures_on_demand else 0

    def warm_up(self, batches: Sequence[Sequence[Array]], *, captures_on_demand: bool) -> bool:
        """Capture some batches, and return whether the model allows that. The first one sets the cache's budget."""
        for batch in batches:
            for _ in range(_WARM_UP_RUNS):
                self.predict(batch)
            if not self._runner.has_replayed and batch is batches[0]:
                return False
        self._runner.captures_on_demand = captures_on_demand
        return True

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        outputs = self._model.predict(inputs)
        if self._runner.due_shapes:
            self._capture_due_shapes(inputs)
        return outputs

    def _capture_due_shapes(self, inputs: Sequence[Array]) -> None:
        with CAPTURE_LOCK.reserve():
            self._runner.has_device_alone = True
            try:
                self._model.predict(inputs)
            finally:
                self._runner.has_device_alone = False
                self._runner.due_shapes.clear()
