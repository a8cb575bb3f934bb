"""Executes a placed graph on two devices concurrently.

The calling thread executes the first device's runs, and a subprocess those of the second. Each follows its own order
and waits only for tensors that the other has not produced yet. Buffers and I/O bindings are created once per input
shape, so later batches allocate and bind nothing.
"""

from __future__ import annotations

import copy
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.reduction import send_handle
from typing import Any

import numpy as np

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.partition.execute.gpu_runs import GpuResources, GpuStep, bind_gpu_runs, queue_steps
from ensemble_runtime.models.partition.execute.program import OperatorRun, Program, build_program
from ensemble_runtime.models.partition.execute.second_process import (
    CONTROL_BYTES,
    DONE,
    FAILED,
    PROGRAM,
    STARTED,
    FlagChannel,
    RemoteRun,
    Step,
    flag_view,
    next_sequence,
    run_steps,
    sleep_flags,
)
from ensemble_runtime.models.partition.execute.sessions import (
    Subgraph,
    descriptor_path,
    evaluate_prelude,
    extract_subgraph,
    make_run_callable,
    open_session,
)
from ensemble_runtime.models.partition.execute.shared_tensors import HostMemory, SharedMemory, SharedMemoryPool
from ensemble_runtime.models.partition.graph import Graph, OperatorPlacement, can_infer_all_shapes, resolve_shapes

_MIN_CACHED_SHAPES, _MAX_CACHED_SHAPES = 32, 256
"""Bounds on the number of cached input shapes, which otherwise equals the batch size.

A cache miss costs milliseconds, and each entry holds a file descriptor in both processes.
"""


def _drop_session_weights(graph: Graph, prelude: Sequence[str]) -> Graph:
    """Return the graph without the weights that only the sessions need, since they hold their own copies."""
    keep = {weight for name in prelude for weight in graph.by_name[name].weights}
    if not can_infer_all_shapes(graph.stripped, graph.input_shapes):
        return graph
    # Copy each weight, because a reference to a protobuf submessage keeps the whole model alive.
    return replace(graph, large={x: copy.deepcopy(y) for x, y in graph.large.items() if x in keep}, parts={})


class PartitionExecutor:
    """Executes batches of a placed graph."""

    def __init__(self, graph: Graph, placement: OperatorPlacement, devices: tuple[Device, Device]) -> None:
        """Start the second device's process and open the sessions.

        The calling thread must be bound to the first device.

        Args:
            devices: A GPU or a CPU set, and a CPU set.

        Raises:
            ModelInvalidError: The placement does not match the graph, or ONNX Runtime rejects a subgraph.
            DeviceUnavailableError: The second device's cores are unavailable, or ONNX Runtime has no CUDA support.
            SystemExit: See `compute`.
        """
        self._graph = graph
        self._program = build_program(graph, placement)
        self._pool, self._gpu = SharedMemoryPool(), GpuResources() if devices[0].kind is DeviceKind.GPU else None
        self._calls = [extract_subgraph(graph, run.operators) for run in self._program.runs]
        self._subgraphs = {
            (run.device, call.subgraph) for run, call in zip(self._program.runs, self._calls, strict=True)
        }
        self._programs: dict[tuple[tuple[int, ...], ...], BoundProgram] = {}
        self._second = SecondProcessClient(devices[1])
        try:
            sessions = self._open_sessions(devices)
        except BaseException:
            self._second.close()
            raise
        self._graph = _drop_session_weights(graph, self._program.prelude)
        self._sessions = [
            (sessions[run.device, found.subgraph], found.names)
            for run, found in zip(self._program.runs, self._calls, strict=True)
        ]

    @property
    def held_bytes(self) -> tuple[int, int]:
        """Bytes of weights on each device, counting a weight once per session that reads it."""
        held = [0, 0]
        for device, subgraph in self._subgraphs:
            held[device] += sum(self._graph.weights[name] for name in subgraph.weights)
        return held[0], held[1]

    def compute(self, inputs: Sequence[Array]) -> list[Array]:
        """Execute one batch.

        Args:
            inputs: Arrays with the graph's order, datatypes and sequence length, and any number of rows.

        Returns:
            The graph's outputs, which the next call overwrites.

        Raises:
            ModelInvalidError: The shapes do not match the graph.
            SystemExit: The second device's process has died, so this one must exit too.
            Exception: Any error that ONNX Runtime raises for these inputs.
        """
        bound = self._program_for(tuple(x.shape for x in inputs))
        for buffer, given in zip(bound.inputs, inputs, strict=True):
            buffer[...] = given
        flags, channel = bound.memory.flags, self._second.channel
        if bound.remote_id is None:
            error, other = bound.run_first(channel, flags, 1), None
        else:
            sequence = self._second.start(bound.remote_id)
            error = bound.run_first(channel, flags, sequence)
            other = self._second.synchronize()
        if failure := error or other:
            raise failure
        return list(bound.outputs)

    def close(self) -> None:
        """Stop the second device's process."""
        self._second.close()

    def _program_for(self, shapes: tuple[tuple[int, ...], ...]) -> BoundProgram:
        bound = self._programs.get(shapes)
        if bound is not None:
            return bound
        full = tuple(self._graph.input_shapes.values())
        rows = max((shape[0] for shape in full if shape), default=1)
        if len(self._programs) >= min(max(_MIN_CACHED_SHAPES, rows), _MAX_CACHED_SHAPES):
            self._clear_cache()
        if not self._programs:
            self._programs[full] = self._bind(full)  # smaller shapes reuse its memory
        if shapes not in self._programs:
            self._programs[shapes] = self._bind(shapes)
        return self._programs[shapes]

    def _clear_cache(self) -> None:
        for bound in self._programs.values():
            if bound.remote_id is not None:
                self._second.drop(bound.remote_id)
        self._programs.clear()
        self._pool = SharedMemoryPool()

    def _bind(self, shapes: tuple[tuple[int, ...], ...]) -> BoundProgram:
        graph, program, sessions = self._graph, self._program, self._sessions
        if len(shapes) != len(graph.inputs):
            raise ModelInvalidError(f"{len(shapes)} inputs, expected {len(graph.inputs)}")
        found = resolve_shapes(graph.stripped, dict(zip(graph.inputs, shapes, strict=True)), graph.large)
        memory = HostMemory(found, program, evaluate_prelude(graph, program.prelude, found), self._pool)
        remote = []
        for i, (run, (session, names)) in enumerate(zip(program.runs, sessions, strict=True)):
            if run.device:
                inputs, outputs = (tuple(memory.at(x, names[x]) for x in each) for each in (run.inputs, run.outputs))
                remote.append(RemoteRun(run.waits, session, inputs, outputs, i if run.feeds else None))
        return BoundProgram(
            inputs=tuple(_input_buffer(program, memory, name) for name in graph.inputs),
            outputs=tuple(memory.array(name) for name in graph.outputs),
            run_first=self._bind_first_device(memory),
            memory=memory,
            remote_id=self._second.bind(memory.shared, memory.flag_bytes, tuple(remote)) if remote else None,
        )

    def _bind_first_device(self, memory: HostMemory) -> BatchRunner:
        graph, program, sessions = self._graph, self._program, self._sessions
        own = [(i, run, i if run.feeds else None) for i, run in enumerate(program.runs) if run.device == 0]
        if self._gpu is None:
            steps = tuple(Step(run.waits, bind_cpu_run(*sessions[i], run, memory), flag) for i, run, flag in own)
            return partial(run_steps, steps)
        given = [program.transposed[name].name if name in program.transposed else name for name in graph.inputs]
        uploads, computations = bind_gpu_runs(program.runs, sessions, memory, self._gpu, given, graph.outputs)
        gpu_steps = tuple(GpuStep(run.waits, computations[i], flag) for i, run, flag in own)
        return partial(queue_steps, uploads, gpu_steps, self._gpu)

    def _open_sessions(self, devices: tuple[Device, Device]) -> dict[tuple[int, Subgraph], Any]:
        """Open a session per device and subgraph, with the outputs of all its runs. Remote sessions are IDs."""
        wanted: dict[tuple[int, Subgraph], dict[str, None]] = {}
        for run, cut in zip(self._program.runs, self._calls, strict=True):
            names = (cut.names[output] for output in run.outputs)
            wanted.setdefault((run.device, cut.subgraph), {}).update(dict.fromkeys(names))
        found, stream = {}, self._gpu.compute_stream.handle if self._gpu else None
        for (device, subgraph), outputs in wanted.items():
            with subgraph.as_memfd(self._graph, outputs) as model:
                path = descriptor_path(model)
                found[device, subgraph] = self._second.open(model) if device else open_session(path, devices[0], stream)
        return found


BatchRunner = Callable[[FlagChannel, memoryview, int], BaseException | None]
"""Executes one device's runs, given the channel, the flags and the sequence number. Returns any error."""


@dataclass(frozen=True)
class BoundProgram:
    """A program bound to buffers for one input shape."""

    inputs: tuple[Array, ...]
    outputs: tuple[Array, ...]
    run_first: BatchRunner
    """Executes the first device's runs."""
    memory: HostMemory
    """Kept alive because the bindings point into it."""
    remote_id: int | None
    """The program's ID in the second process; None if the second device has no runs."""


def _input_buffer(program: Program, memory: HostMemory, name: str) -> Array:
    """Return the view that an input is copied into, in the input's own axis order."""
    transposed = program.transposed.get(name)
    if transposed is None:
        return memory.array(name)
    return memory.array(transposed.name).transpose(np.argsort(transposed.axes))


def bind_cpu_run(session: Any, names: Mapping[str, str], run: OperatorRun, memory: HostMemory) -> Callable[[], None]:
    """Bind a session to a run's host buffers and return a function that executes it.

    Args:
        session: The session of the run's operators.
        names: The session's tensor names, by graph tensor name.
    """
    binding = session.io_binding()
    for name in run.inputs:
        binding.bind_input(names[name], *memory.bind(name))
    for name in run.outputs:
        binding.bind_output(names[name], *memory.bind(name))
    return make_run_callable(session, binding)


PROCESS_BYTES = 48 * 2**20
"""Anonymous memory budgeted for the second process before it opens a session (measured: 37 MiB)."""
_EXIT_TIMEOUT = 5.0
"""Seconds to wait for the process to exit before killing it."""


class SecondProcessClient:
    """Starts and controls the second device's process. Not thread-safe."""

    def __init__(self, device: Device) -> None:
        """Start the process.

        Raises:
            DeviceUnavailableError: The device is unavailable.
        """
        parent_socket, child_socket = socket.socketpair()
        own, other = os.eventfd(0), os.eventfd(0)
        self._memory = SharedMemory(CONTROL_BYTES)
        # When this process exits, the kernel closes the pipe and kills the child.
        child_lifeline, self._lifeline = os.pipe()
        # Each process reads the eventfd that the other one writes.
        descriptors = (child_socket.fileno(), other, own, self._memory.descriptor, child_lifeline)
        self._process = subprocess.Popen(
            [
                sys.executable,
                "-P",
                "-m",
                "ensemble_runtime.models.partition.execute.second_process",
                *map(str, descriptors),
            ],
            pass_fds=descriptors,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
        child_socket.close()
        os.close(child_lifeline)
        self._peer = Connection(parent_socket.detach())
        self._descriptors = [own, other]
        self._control = flag_view(self._memory.map, CONTROL_BYTES)
        self.channel = FlagChannel(own, other, self._peer.fileno(), sleep_flags(self._control, 0))
        self._sequence = 0
        self._sessions = self._programs = 0
        try:
            self._call("begin", device)
        except BaseException:
            self.close()
            raise

    def open(self, model: int) -> int:
        """Open a remote session for the model behind a file descriptor, and return its ID.

        Raises:
            ModelInvalidError: ONNX Runtime rejects the model.
        """
        self._sessions += 1
        self._call("open", self._sessions, descriptor=model)
        return self._sessions

    def bind(self, memory: SharedMemory, flags: int, remote_runs: tuple[RemoteRun, ...]) -> int:
        """Bind runs to shared memory in the second process, and return the bound program's ID.

        Args:
            memory: Shared memory that starts with the flags.
            flags: Size of the flags in bytes.
        """
        self._programs += 1
        self._call("bind", self._programs, memory.size, flags, remote_runs, descriptor=memory.descriptor)
        return self._programs

    def drop(self, program_id: int) -> None:
        self._call("drop", program_id)

    def start(self, program_id: int) -> int:
        """Start a batch of a bound program and return its sequence number. Call `synchronize` next."""
        self._sequence = next_sequence(self._sequence)
        self._control[PROGRAM] = program_id
        self.channel.set_flag(self._control, STARTED, self._sequence)
        return self._sequence

    def synchronize(self) -> Exception | None:
        """Wait for the batch to finish and return its error, if any."""
        self.channel.wait(self._control, DONE, self._sequence)
        if self._control[FAILED] != self._sequence:
            return None
        try:
            self._call("raise_failure")
        except Exception as error:
            return error
        return None

    def close(self) -> None:
        self._peer.close()
        while self._descriptors:
            os.close(self._descriptors.pop())
        try:
            self._process.wait(_EXIT_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        finally:
            os.close(self._lifeline)

    def _call(self, *command: object, descriptor: int | None = None) -> None:
        try:
            self._peer.send(command)
            if descriptor is not None:
                send_handle(self._peer, descriptor, self._process.pid)
            error_reply = self._peer.recv()
        except (EOFError, ConnectionError) as error:
            raise SystemExit("the process of the second device has exited") from error
        if error_reply is not None:
            raise error_reply
