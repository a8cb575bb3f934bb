"""Extracts subgraphs as ONNX models, and opens and runs their ONNX Runtime sessions.

Runs that differ only in tensor names, such as the chunks of a layer, share one session, because each session keeps its
own packed copy of the weights.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import onnx
import onnxruntime
from onnx import helper

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import classify_errors
from ensemble_runtime.models.backends.onnx.graph import node_subgraphs
from ensemble_runtime.models.backends.onnx.provider import create_session, session_options
from ensemble_runtime.models.devices.cuda import CudaContext, CudaError, Stream
from ensemble_runtime.models.partition.graph import Graph, Tensor
from ensemble_runtime.util.memory_files import create_memory_file


@dataclass(frozen=True)
class Subgraph:
    """Operators with canonical tensor names, so that structurally identical subgraphs compare equal."""

    nodes: tuple[bytes, ...]
    inputs: tuple[tuple[str, str], ...]
    """Name and datatype of each input."""
    weights: tuple[str, ...]
    """The weights' names in the graph."""

    @property
    def op_type(self) -> str:
        """The type of the first operator."""
        return str(onnx.NodeProto.FromString(self.nodes[0]).op_type)

    def model(self, graph: Graph, outputs: Sequence[str]) -> onnx.ModelProto:
        """Build an ONNX model of the subgraph."""
        model = self._without_weights(graph, outputs)
        model.graph.initializer.extend(graph.weight(name) for name in self.weights)
        return model

    @contextmanager
    def as_memfd(self, graph: Graph, outputs: Iterable[str]) -> Iterator[int]:
        """Write the model to a memfd and yield its descriptor.

        ONNX Runtime makes three fewer copies when it loads from a path than from bytes. The weights are written one by
        one, since concatenated protobuf messages parse as one.
        """
        with os.fdopen(create_memory_file("model"), "wb") as file:
            file.write(self._without_weights(graph, list(outputs)).SerializeToString())
            for name in self.weights:
                part = onnx.ModelProto()
                part.graph.initializer.append(graph.weight(name))
                file.write(part.SerializeToString())
            file.flush()
            yield file.fileno()

    def _without_weights(self, graph: Graph, outputs: Sequence[str]) -> onnx.ModelProto:
        given = graph.stripped
        model = onnx.ModelProto(ir_version=given.ir_version)
        model.opset_import.extend(given.opset_import)
        model.functions.extend(given.functions)
        made = model.graph
        made.name = "subgraph"
        made.node.extend(onnx.NodeProto.FromString(node) for node in self.nodes)
        inputs = ((name, helper.np_dtype_to_tensor_dtype(np.dtype(datatype))) for name, datatype in self.inputs)
        made.input.extend(helper.make_tensor_value_info(name, element, None) for name, element in inputs)
        made.output.extend(onnx.ValueInfoProto(name=name) for name in outputs)
        return model


@dataclass(frozen=True)
class SubgraphCall:
    """A subgraph, and the mapping of graph tensors to its canonical names."""

    subgraph: Subgraph
    names: dict[str, str]
    """Name in the subgraph by name in the graph."""


def extract_subgraph(graph: Graph, operators: Sequence[str]) -> SubgraphCall:
    """Extract the subgraph of some operators.

    Args:
        operators: Operator names in topological order.
    """
    chosen = [graph.by_name[name] for name in operators]
    nodes = [graph.nodes[name] for name in operators]
    made = {output for operator in chosen for output in operator.outputs}
    read = tuple(dict.fromkeys(x for operator in chosen for x in operator.inputs if x not in made))
    weights = tuple(sorted({x for operator in chosen for x in operator.weights}))
    # With control flow, names are kept, so that nested graphs need no rewriting.
    plain = not any(map(node_subgraphs, nodes))
    outputs = [output for operator in chosen for output in operator.outputs]
    names = {name: f"tensor/{i}" if plain else name for i, name in enumerate((*read, *outputs))}
    return SubgraphCall(
        Subgraph(
            nodes=tuple(_serialize_renamed(node, names, i) for i, node in enumerate(nodes)),
            inputs=tuple((names[x], graph.tensors[x].datatype) for x in read),
            weights=weights,
        ),
        names,
    )


def descriptor_path(descriptor: int) -> str:
    """Return a path that opens one of this process's file descriptors."""
    return f"/proc/self/fd/{descriptor}"


def open_session(model: bytes | str, device: Device, stream: int | None = None) -> Any:
    """Open an ONNX Runtime session. The calling thread must be bound to the device.

    Args:
        model: The serialized model, or its path.

    Raises:
        ModelInvalidError: ONNX Runtime rejects the model.
        OutOfMemoryError: The device is out of memory.
        DeviceUnavailableError: The device is a GPU, and ONNX Runtime lacks CUDA support or cannot initialize it.
    """
    with classify_errors("cannot be executed as subgraphs", DeviceUnavailableError):
        chosen = session_options(device)
        if stream is not None:
            chosen.add_session_config_entry("session.record_ep_graph_assignment_info", "1")
        return create_session(model, device, chosen, stream)


def make_run_callable(session: Any, binding: Any, *, asynchronous: bool = False) -> Callable[[], None]:
    """Return a function that runs a bound session in one native call. With `asynchronous`, it does not synchronize.

    This bypasses the Python wrapper's check for WebGPU graph capture, and pybind11's second overload attempt when
    options are omitted. They take 0.7 us of the 1.8 us per call, during which both devices wait.
    """
    options = onnxruntime.RunOptions()
    if asynchronous:
        options.add_run_config_entry("disable_synchronize_execution_providers", "1")
    return partial(session._sess.run_with_iobinding, binding._iobinding, options)


def evaluate_prelude(graph: Graph, prelude: Sequence[str], found: Mapping[str, Tensor]) -> dict[str, Array]:
    """Evaluate the shape-only operators on the host and return their outputs."""
    if not prelude:
        return {}
    call, inside = extract_subgraph(graph, prelude), set(prelude)
    outputs = [y for name in prelude for y in graph.by_name[name].outputs]
    wanted = [y for y in outputs if y in graph.outputs or not inside.issuperset(graph.readers.get(y, ()))]
    model = call.subgraph.model(graph, [call.names[y] for y in wanted])
    feeds = {call.names[x]: np.zeros(found[x].shape, found[x].datatype) for x in call.names if x not in set(outputs)}
    results = open_session(model.SerializeToString(), _HOST).run([call.names[y] for y in wanted], feeds)
    return dict(zip(wanted, results, strict=True))


_HOST = Device(name="host", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=1, cores=(0,))
"""The device that evaluates shapes: one thread on any core."""


def _serialize_renamed(node: onnx.NodeProto, names: dict[str, str], index: int) -> bytes:
    copy = onnx.NodeProto()
    copy.CopyFrom(node)
    copy.name = f"{node.op_type}{index}"
    for field in (copy.input, copy.output):
        for i, name in enumerate(field):
            field[i] = names.get(name, name)
    return bytes(copy.SerializeToString(deterministic=True))


_PendingRuns = dict[int, tuple[Callable[[], None], object]]
"""By session: a synchronous replay of its last asynchronous run, and the objects that the replay needs."""


class AsyncRuns:
    """Asynchronous ONNX Runtime runs on a GPU, and the periodic synchronous run that each session needs.

    On every run, a recurrent operator copies its sequence lengths to the GPU from a buffer that ONNX Runtime frees only
    after a synchronous run (`core/framework/device_stream_collection.cc`, CleanUp). These buffers accumulate until
    then. If the session is closed first, they are freed inside a CUDA callback, which CUDA forbids, and the process
    aborts (`core/providers/cuda/cuda_stream_handle.cc`; seen on an H200 with ONNX Runtime 1.31). Each session's last
    run is therefore replayed synchronously, periodically and before the session can be closed. ONNX Runtime does not
    synchronize a user-provided stream, so this class does.
    """

    def __init__(self, cuda: CudaContext, stream: Stream) -> None:
        """Track the runs on one stream."""
        self._calls: _PendingRuns = {}
        self._flush = partial(_flush_runs, self._calls, cuda, stream)
        # The finalizer keeps sessions and memory alive, so it runs before they are freed, even at exit.
        weakref.finalize(self, self._flush)

    def run(self, session: Any, binding: Any, memory: object) -> Callable[[], None]:
        """Return a function that enqueues a bound session's run without waiting for it.

        Args:
            session: A session whose operators all run on the GPU.
            memory: The bound buffers, kept alive for the replay.
        """
        calls, key = self._calls, id(session)
        replay = make_run_callable(session, binding), (session, memory)
        asynchronous = make_run_callable(session, binding, asynchronous=True)

        def queue() -> None:
            calls[key] = replay  # a failed run has also copied its lengths
            asynchronous()

        return queue

    def flush(self) -> None:
        """Replay the last run of each session, and wait for it."""
        self._flush()


def _flush_runs(calls: _PendingRuns, cuda: CudaContext, stream: Stream) -> None:
    if not calls:
        return
    for replay, _ in calls.values():
        with suppress(Exception):  # a failed run fails again, and was already reported
            replay()
    with suppress(CudaError):
        cuda.make_current()  # finalizers run on any thread
        stream.synchronize()
    calls.clear()
