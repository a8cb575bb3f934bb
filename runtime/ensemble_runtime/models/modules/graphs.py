"""Captures the calls of one module as CUDA graphs, within a budget of memory.

The graphs of a module never run at the same time, so they share one memory pool. A pool returns its memory only with
its last graph, and evicting one would free nothing. A full cache therefore admits no further shape.
"""

from __future__ import annotations

import gc
import math
import warnings
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from ensemble_runtime.models.modules.trees import Tree

_OPERATOR_BYTES = 2**12
"""An estimate of the driver's memory for one node of a graph, which torch's allocator does not see."""
_SPARE_GRAPHS = 256
_SPARE_BYTES = 2**26
_POOL_GROWTH = 1.5

CallModule = Callable[[Tree], Tree]


@dataclass(frozen=True)
class Graph:
    """A module's kernels for one set of shapes."""

    graph: Any
    inputs: Tree
    output: Tree
    constants: list[Any]
    """The graph reads them, so they must stay allocated."""

    def replay(self, arguments: Tree) -> Tree:
        """Enqueue the kernels. The next replay of any graph of the module overwrites the output."""
        for static, tensor in zip(self.inputs.tensors, arguments.tensors, strict=True):
            static.copy_(tensor)
        self.graph.replay()
        return self.output


class _HostConstants(TorchDispatchMode):  # type: ignore[misc]
    """Uploads the tensors that a forward pass creates on the CPU before the capture, which forbids such a copy.

    The arguments are on the GPU, and the module does not synchronize, so these tensors follow from the shapes alone.
    """

    def __init__(self) -> None:
        super().__init__()
        self.constants: list[Any] = []
        self.operators = 0
        self._uploaded: Iterator[Any] | None = None

    def reuse_constants(self) -> None:
        """Give the next call the tensors that the first one has uploaded."""
        self._uploaded = iter(self.constants)

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        self.operators += self._uploaded is None
        name = operator.overloadpacket.__name__
        if name == "_to_copy" and kwargs.get("device", args[0].device).type == "cuda":
            args = (self._upload(args[0]),)
        elif name == "copy_" and args[0].is_cuda:
            args = (args[0], self._upload(args[1]))
        elif name in ("index", "index_put_") and args[0].is_cuda:
            args = tree_map_only(torch.Tensor, self._upload, args)
        result = operator(*args, **kwargs)
        if torch.Tag.nondeterministic_seeded in operator.tags and tree_leaves(result)[0].is_cpu:
            raise RuntimeError("it draws random numbers on the CPU")
        return result

    def _upload(self, tensor: Any) -> Any:
        if tensor.is_cuda:
            return tensor
        if self._uploaded is not None:
            return next(self._uploaded)
        self.constants.append(tensor.to("cuda", non_blocking=True))
        return self.constants[-1]


@contextmanager
def pretend_capture() -> Iterator[None]:
    """Make libraries run the code of a capture. Transformers, for one, then skips the checks that read a tensor."""
    is_capturing = torch.cuda.is_current_stream_capturing
    torch.cuda.is_current_stream_capturing = lambda: True
    try:
        yield
    finally:
        torch.cuda.is_current_stream_capturing = is_capturing


@contextmanager
def _forbid_synchronization() -> Iterator[None]:
    outer = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings(action="ignore"):  # it calls itself a prototype
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(outer)


@contextmanager
def _show_literal_uploads() -> Iterator[None]:
    """Let a dispatch mode see the copy within ``torch.tensor(values, device="cuda")``."""
    outer = torch._C._only_lift_cpu_tensors()
    torch._C._set_only_lift_cpu_tensors(True)
    try:
        yield
    finally:
        torch._C._set_only_lift_cpu_tensors(outer)


class GraphCache:
    """The graphs of one module. The caller has made that module's own stream the current one."""

    def __init__(self, call_module: CallModule) -> None:
        self._call_module = call_module
        self._pool = torch.cuda.graph_pool_handle()
        self._graphs: dict[Hashable, Graph] = {}
        self._graph_bytes = 0
        """The most that one graph takes beside the pool."""
        self.used_bytes = 0
        self.eager_bytes = 0
        """The largest peak of an eager call that has preceded a capture."""
        self.limit_bytes: float = math.inf
        """It follows from the first graph, which should be the largest."""

    def find(self, arguments: Tree) -> Graph | None:
        """Return the graph for these shapes, if there is one."""
        return self._graphs.get(arguments.describe_shapes())

    @property
    def is_full(self) -> bool:
        """Whether not even a graph that fits the pool would be admitted."""
        return self.used_bytes + self._graph_bytes > self.limit_bytes

    def capture(self, arguments: Tree) -> Graph | None:
        """Return a new graph, or None if it would exceed the budget. The module has run on these shapes before.

        Raises:
            Exception: Any error of a module that cannot be captured, such as one that synchronizes.
        """
        if not all(tensor.is_cuda for tensor in arguments.tensors):
            raise TypeError("it takes a tensor on the CPU")
        inputs = arguments.with_tensors(tensor.clone() for tensor in arguments.tensors)
        constants = _HostConstants()
        peak_bytes = self._try_without_capture(inputs, constants)
        graph_bytes = constants.operators * _OPERATOR_BYTES
        static_bytes = sum(tensor.nbytes for tensor in (*inputs.tensors, *constants.constants))
        growth_bytes = 0 if peak_bytes <= self.eager_bytes else _POOL_GROWTH * peak_bytes
        if self.used_bytes + graph_bytes + static_bytes + growth_bytes > self.limit_bytes:
            return None

        reserved_bytes = torch.cuda.memory_reserved()
        graph = self._graphs[arguments.describe_shapes()] = self._record(inputs, constants)
        pool_growth = max(0, torch.cuda.memory_reserved() - reserved_bytes)
        self.used_bytes += pool_growth + graph_bytes + static_bytes
        self.eager_bytes = max(self.eager_bytes, peak_bytes)
        self._graph_bytes = max(self._graph_bytes, graph_bytes)
        if self.limit_bytes == math.inf:
            self.limit_bytes = _POOL_GROWTH * self.used_bytes + _SPARE_GRAPHS * graph_bytes + _SPARE_BYTES
        return graph

    def _try_without_capture(self, inputs: Tree, constants: _HostConstants) -> int:
        """Return the peak memory of a call. An error during a real capture could leave the allocator in its pool."""
        allocated_bytes = torch.cuda.memory_allocated()
        torch.cuda.reset_peak_memory_stats()
        with pretend_capture(), _forbid_synchronization(), _show_literal_uploads(), constants:
            self._call_module(inputs)
        return int(torch.cuda.max_memory_allocated() - allocated_bytes)

    def _record(self, inputs: Tree, constants: _HostConstants) -> Graph:
        constants.reuse_constants()
        graph = torch.cuda.CUDAGraph()
        was_collecting = gc.isenabled()
        gc.disable()  # freeing device memory would invalidate the capture
        graph.capture_begin(self._pool, capture_error_mode="thread_local")
        try:
            with _show_literal_uploads(), constants:
                output = self._call_module(inputs)
        finally:
            if was_collecting:
                gc.enable()
            graph.capture_end()
        return Graph(graph, inputs, output, constants.constants)
