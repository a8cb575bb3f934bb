"""Operators of a graph as a model of their own, and the ONNX Runtime session that computes it.

Runs that are alike but for the names of their tensors, such as the chunks of a layer, share one session: ONNX Runtime
keeps its own packed copy of the weights in each.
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

from ensemble_runtime.backends.checks import classify_error, summarize_error
from ensemble_runtime.backends.onnx.model import create_session, session_options
from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.devices.cuda import CudaContext, CudaError, Stream
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.partition.graph.operator_graph import Graph, node_subgraphs
from ensemble_runtime.partition.graph.shapes import Array, TensorInfo


@dataclass(frozen=True)
class Subgraph:
    """Some operators of a graph, its tensors renamed by their order: alike pieces are equal."""

    nodes: tuple[bytes, ...]
    """Serialised."""
    inputs: tuple[tuple[str, str], ...]
    """Name and datatype of each tensor that is read."""
    weights: tuple[str, ...]
    """Names in the graph."""

    @property
    def op_type(self) -> str:
        """Of its first operator."""
        return str(onnx.NodeProto.FromString(self.nodes[0]).op_type)

    def model(self, graph: Graph, outputs: Sequence[str]) -> onnx.ModelProto:
        """A model that puts out some of its tensors.

        Args:
            graph: Where the weights are.
            outputs: Names inside of this subgraph.
        """
        model = self._without_weights(graph, outputs)
        model.graph.initializer.extend(graph.weight(name) for name in self.weights)
        return model

    @contextmanager
    def written(self, graph: Graph, outputs: Iterable[str]) -> Iterator[int]:
        """The same in memory that has a descriptor.

        Of what is opened by a path ONNX Runtime makes three copies fewer than of bytes. It is written weight by weight:
        messages that follow each other are one message.
        """
        with os.fdopen(os.memfd_create("model"), "wb") as file:
            file.write(self._without_weights(graph, list(outputs)).SerializeToString())
            for name in self.weights:
                part = onnx.ModelProto()
                part.graph.initializer.append(graph.weight(name))
                file.write(part.SerializeToString())
            file.flush()
            yield file.fileno()

    def _without_weights(self, graph: Graph, outputs: Sequence[str]) -> onnx.ModelProto:
        given = graph.light
        model = onnx.ModelProto(ir_version=given.ir_version)
        model.opset_import.extend(given.opset_import)
        model.functions.extend(given.functions)
        made = model.graph
        made.name = "subgraph"
        made.node.extend(onnx.NodeProto.FromString(node) for node in self.nodes)
        inputs = ((name, _onnx_element_type(datatype)) for name, datatype in self.inputs)
        made.input.extend(helper.make_tensor_value_info(name, element, None) for name, element in inputs)
        made.output.extend(onnx.ValueInfoProto(name=name) for name in outputs)
        return model


@dataclass(frozen=True)
class SubgraphCall:
    """A subgraph, and which tensors of the graph its own names stand for."""

    subgraph: Subgraph
    names: dict[str, str]
    """Name in the subgraph by name in the graph."""


def extract_subgraph(graph: Graph, operators: Sequence[str]) -> SubgraphCall:
    """The subgraph that some operators make.

    Args:
        graph: The graph.
        operators: Names, in a topological order.
    """
    chosen = [graph.by_name[name] for name in operators]
    nodes = [graph.nodes[name] for name in operators]
    made = {output for operator in chosen for output in operator.outputs}
    read = tuple(dict.fromkeys(x for operator in chosen for x in operator.inputs if x not in made))
    weights = tuple(sorted({x for operator in chosen for x in operator.weights}))
    # Names inside of branches and bodies are left as they are, so that nothing in there has to be rewritten.
    plain = not any(True for node in nodes for _ in node_subgraphs(node))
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
    """Of what this process has open."""
    return f"/proc/self/fd/{descriptor}"


def open_session(model: bytes | str, device: Device, stream: int | None = None) -> Any:
    """A session of ONNX Runtime on a device; to be opened by a thread that is bound to it.

    Args:
        model: Serialised, or its path.
        device: Where it computes.
        stream: The CUDA stream on which it does so.

    Raises:
        ModelInvalidError: ONNX Runtime refuses it.
        OutOfMemoryError: it has no room on the device.
        DeviceUnavailableError: a GPU, and this ONNX Runtime has no CUDA, or cannot start it.
    """
    try:
        chosen = session_options(device)
        if stream is not None:
            chosen.add_session_config_entry("session.record_ep_graph_assignment_info", "1")
        return create_session(model, device, chosen, stream)
    except DeviceUnavailableError:
        raise
    except Exception as error:  # ONNX Runtime raises a dozen classes without a common base
        raise classify_error(error, f"cannot be computed in parts: {summarize_error(error)}") from error


def make_run_callable(session: Any, binding: Any, *, ahead: bool = False) -> Callable[[], None]:
    """A session's run of what is bound, as one call into ONNX Runtime; with `ahead` it does not wait for its stream.

    Its wrapper in Python looks every time whether a WebGPU captures a graph, and pybind11 tries twice where there are
    no options. Between two chunks both devices wait for that: 0.7 us of the 1.8 that a call takes.
    """
    options = onnxruntime.RunOptions()
    if ahead:
        options.add_run_config_entry("disable_synchronize_execution_providers", "1")
    return partial(session._sess.run_with_iobinding, binding._iobinding, options)


def evaluate_prelude(graph: Graph, prelude: Sequence[str], found: Mapping[str, TensorInfo]) -> dict[str, Array]:
    """What some operators put out that depend on shapes only, computed on the host.

    Args:
        graph: The graph.
        prelude: Names of the operators.
        found: The shape of every tensor.
    """
    if not prelude:
        return {}
    call, inside = extract_subgraph(graph, prelude), set(prelude)
    outputs = [y for name in prelude for y in graph.by_name[name].outputs]
    wanted = [y for y in outputs if y in graph.outputs or not inside.issuperset(graph.readers.get(y, ()))]
    model = call.subgraph.model(graph, [call.names[y] for y in wanted])
    feeds = {call.names[x]: np.zeros(found[x].shape, found[x].datatype) for x in call.names if x not in set(outputs)}
    answers = open_session(model.SerializeToString(), _HOST).run([call.names[y] for y in wanted], feeds)
    return dict(zip(wanted, answers, strict=True))


_HOST = Device(name="host", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=1, cores=(0,))
"""Where shapes are computed; one thread, whichever core it is on."""


def _serialize_renamed(node: onnx.NodeProto, names: dict[str, str], index: int) -> bytes:
    copy = onnx.NodeProto()
    copy.CopyFrom(node)
    copy.name = f"{node.op_type}{index}"
    for field in (copy.input, copy.output):
        for i, name in enumerate(field):
            field[i] = names.get(name, name)
    return bytes(copy.SerializeToString(deterministic=True))


def _onnx_element_type(datatype: str) -> int:
    return int(helper.np_dtype_to_tensor_dtype(np.dtype(datatype)))


_PendingRuns = dict[int, tuple[Callable[[], None], object]]
"""By session, its last run that was not awaited, to be done again, with the session and what this reads and writes."""


class AsyncRuns:
    """Asynchronous runs of ONNX Runtime on a GPU, and the synchronous run that each session needs now and then.

    A recurrent operator copies the lengths of its rows to the GPU in every run, from memory of its own, which ONNX
    Runtime frees only after a synchronous run (`core/framework/device_stream_collection.cc`, CleanUp). Until then it
    grows; if a session is closed before, it is freed within a callback of CUDA's, where CUDA permits no such call, and
    the process is aborted (`core/providers/cuda/cuda_stream_handle.cc`; seen on an H200 with ONNX Runtime 1.31). So the
    last run of each session is repeated synchronously: now and then, and before the session can be closed. ONNX Runtime
    does not synchronise a stream that is not its own; that is done here.
    """

    def __init__(self, cuda: CudaContext, stream: Stream) -> None:
        """Have none yet; they compute on a stream."""
        self._calls: _PendingRuns = {}
        self._settle = partial(_flush_runs, self._calls, cuda, stream)
        # It holds sessions and memory, and so comes first, also where the process ends.
        weakref.finalize(self, self._settle)

    def run(self, session: Any, binding: Any, memory: object) -> Callable[[], None]:
        """A session's run of what is bound, as `make_run_callable`, that is queued and not awaited.

        Args:
            session: All of whose operators compute on the GPU.
            binding: Its inputs and outputs.
            memory: Where these are; kept for as long as the run may be done again.
        """
        calls, key = self._calls, id(session)
        again = make_run_callable(session, binding), (session, memory)
        ahead = make_run_callable(session, binding, ahead=True)

        def queue() -> None:
            calls[key] = again  # also if it fails: then it has copied, too
            ahead()

        return queue

    def settle(self) -> None:
        """Do the last run of each session again, and wait for it."""
        self._settle()


def _flush_runs(calls: _PendingRuns, cuda: CudaContext, stream: Stream) -> None:
    if not calls:
        return
    for again, _ in calls.values():
        with suppress(Exception):  # what has failed fails again; it is told of elsewhere
            again()
    with suppress(CudaError):
        cuda.make_current()  # whichever thread it is
        stream.synchronize()
    calls.clear()
