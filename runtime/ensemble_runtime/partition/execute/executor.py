"""Computes a placed graph on two devices at once.

The caller's own thread computes the runs of the first device, a process that lives as long as the executor those of the
second. Each keeps to its order and waits only where it needs something that the other has not finished yet. Tensors and
bindings are made once for each shape of the inputs: to compute another batch, nothing is allocated, looked up or bound.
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
from ensemble_runtime.partition.execute.gpu_runs import GpuResources, GpuStep, Sessions, bind_gpu_runs, queue_steps
from ensemble_runtime.partition.execute.program import Program, Run, build_program
from ensemble_runtime.partition.execute.second_process import (
    CONTROL_BYTES,
    DONE,
    FAILED,
    PLAN,
    STARTED,
    FlagChannel,
    RemoteRun,
    Step,
    flag_view,
    next_sequence,
    run_steps,
    sleep_flags,
)
from ensemble_runtime.partition.execute.sessions import (
    Subgraph,
    descriptor_path,
    evaluate_prelude,
    extract_subgraph,
    make_run_callable,
    open_session,
)
from ensemble_runtime.partition.execute.shared_tensors import Array, HostMemory, SharedMemory, SharedMemoryPool
from ensemble_runtime.partition.graph.operator_graph import Graph, Placement
from ensemble_runtime.partition.graph.shapes import can_infer_all_shapes, resolve_shapes

_MIN_CACHED_SHAPES, _MAX_CACHED_SHAPES = 32, 256
"""Shapes of inputs whose bindings are kept: as many as a full batch has rows, but no fewer and no more than so many. A
shape that is not among them costs a batch milliseconds; one that is holds a descriptor in each process."""


def _drop_session_weights(graph: Graph, prelude: Sequence[str]) -> Graph:
    """The graph without the weights that only sessions need, which have their own copies."""
    keep = {weight for name in prelude for weight in graph.by_name[name].weights}
    shapes = {name: graph.tensors[name].shape for name in graph.inputs}
    if not can_infer_all_shapes(graph.light, shapes):
        return graph
    # Copied one by one: each that is kept as it is would keep the whole model.
    return replace(graph, large={x: copy.deepcopy(y) for x, y in graph.large.items() if x in keep}, parts={})


class PartitionExecutor:
    """A placed graph, ready to compute."""

    def __init__(self, graph: Graph, placement: Placement, devices: tuple[Device, Device]) -> None:
        """Open the sessions.

        The caller's thread is bound to the first device; the executor starts a process on the second.

        Args:
            graph: What to compute.
            placement: Where.
            devices: A GPU or a set of cores, and a set of cores.

        Raises:
            ModelInvalidError: the placement does not fit the graph, or ONNX Runtime refuses a part of it.
            DeviceUnavailableError: the second device's cores cannot be had, or ONNX Runtime has no CUDA.
            SystemExit: as of `compute`.
        """
        self._graph = graph
        self._program = build_program(graph, placement)
        self._pool, self._gpu = SharedMemoryPool(), GpuResources() if devices[0].kind is DeviceKind.GPU else None
        self._calls = [extract_subgraph(graph, run.operators) for run in self._program.runs]
        self._subgraphs = {
            (run.device, call.subgraph) for run, call in zip(self._program.runs, self._calls, strict=True)
        }
        self._plans: dict[tuple[tuple[int, ...], ...], BoundProgram] = {}
        self._second = SecondProcessClient(devices[1])
        try:
            sessions = self._open(devices)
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
        """Bytes of weights on each device; one that several sessions read counts once for each of them."""
        held = [0, 0]
        for device, subgraph in self._subgraphs:
            held[device] += sum(self._graph.weights[name] for name in subgraph.weights)
        return held[0], held[1]

    def compute(self, inputs: Sequence[Array]) -> list[Array]:
        """Compute one batch.

        Args:
            inputs: In the graph's order, datatypes and number of time steps; any number of rows.

        Returns:
            The graph's outputs, overwritten by the next call.

        Raises:
            ModelInvalidError: the shapes do not fit the graph.
            SystemExit: the second device's process is gone, and this one has to end as well.
            Exception: whatever ONNX Runtime raises on these rows.
        """
        plan = self._plan(tuple(x.shape for x in inputs))
        for buffer, given in zip(plan.inputs, inputs, strict=True):
            buffer[...] = given
        flags, channel = plan.memory.flags, self._second.channel
        if plan.plan is None:
            error, other = plan.walk(channel, flags, 1), None
        else:
            turn = self._second.start(plan.plan)
            error = plan.walk(channel, flags, turn)
            other = self._second.synchronize()
        if failure := error or other:
            raise failure
        return list(plan.outputs)

    def close(self) -> None:
        """End the second device's process."""
        self._second.close()

    def _plan(self, shapes: tuple[tuple[int, ...], ...]) -> BoundProgram:
        plan = self._plans.get(shapes)
        if plan is not None:
            return plan
        full = tuple(self._graph.tensors[name].shape for name in self._graph.inputs)
        rows = max((shape[0] for shape in full if shape), default=1)
        if len(self._plans) >= min(max(_MIN_CACHED_SHAPES, rows), _MAX_CACHED_SHAPES):
            self._forget()
        if not self._plans:
            self._plans[full] = self._bind(full)  # the others find room where it has
        if shapes not in self._plans:
            self._plans[shapes] = self._bind(shapes)
        return self._plans[shapes]

    def _forget(self) -> None:
        for plan in self._plans.values():
            if plan.plan is not None:
                self._second.drop(plan.plan)
        self._plans.clear()
        self._pool = SharedMemoryPool()

    def _bind(self, shapes: tuple[tuple[int, ...], ...]) -> BoundProgram:
        graph = self._graph
        if len(shapes) != len(graph.inputs):
            raise ModelInvalidError(f"{len(shapes)} inputs, expected {len(graph.inputs)}")
        found = resolve_shapes(graph.light, dict(zip(graph.inputs, shapes, strict=True)), graph.large)
        own = evaluate_prelude(graph, self._program.prelude, found)
        plan = _bind_program(
            graph, self._program, self._sessions, HostMemory(found, self._program, own, self._pool), self._gpu
        )
        if not plan.parts:
            return plan
        return replace(plan, plan=self._second.bind(plan.memory.shared, plan.memory.flag_bytes, plan.parts))

    def _open(self, devices: tuple[Device, Device]) -> dict[tuple[int, Subgraph], Any]:
        """A session, or its number, for each device and subgraph, with all the outputs that any of its runs has."""
        wanted: dict[tuple[int, Subgraph], dict[str, None]] = {}
        for run, cut in zip(self._program.runs, self._calls, strict=True):
            names = (cut.names[output] for output in run.outputs)
            wanted.setdefault((run.device, cut.subgraph), {}).update(dict.fromkeys(names))
        found = {}
        for (device, subgraph), outputs in wanted.items():
            with subgraph.written(self._graph, outputs) as model:
                found[device, subgraph] = self._opened(model, device, devices)
        return found

    def _opened(self, model: int, device: int, devices: tuple[Device, Device]) -> Any:
        if device:
            return self._second.open(model)
        return open_session(descriptor_path(model), devices[0], self._gpu.computing.handle if self._gpu else None)


BatchRunner = Callable[[FlagChannel, memoryview, int], BaseException | None]
"""Computes one device's runs of a batch, by its channel, the flags and the turn; returns what went wrong."""


@dataclass(frozen=True)
class BoundProgram:
    """A program with its tensors in place."""

    inputs: tuple[Array, ...]
    outputs: tuple[Array, ...]
    walk: BatchRunner
    """What the first device does."""
    parts: tuple[RemoteRun, ...]
    """What the second one does."""
    memory: HostMemory
    """Kept for as long as bindings point there."""
    plan: int | None = None
    """The number under which the second device knows it; None where that has nothing to do."""


def _bind_program(
    graph: Graph, program: Program, sessions: Sessions, memory: HostMemory, gpu: GpuResources | None
) -> BoundProgram:
    """Bind a program's runs to its tensors.

    Args:
        graph: The program's.
        program: What is computed.
        sessions: Of each run; of the second device's its number there.
        memory: For this shape.
        gpu: The first device if that is one.
    """
    parts = []
    for i, (run, (session, names)) in enumerate(zip(program.runs, sessions, strict=True)):
        if run.device:
            inputs, outputs = (tuple(memory.at(x, names[x]) for x in found) for found in (run.inputs, run.outputs))
            parts.append(RemoteRun(run.waits, session, inputs, outputs, _signal_flag(i, run)))
    return BoundProgram(
        inputs=tuple(_input_buffer(program, memory, name) for name in graph.inputs),
        outputs=tuple(memory.array(name) for name in graph.outputs),
        walk=_gpu_runner(graph, program, sessions, memory, gpu) if gpu else _cpu_runner(program, sessions, memory),
        parts=tuple(parts),
        memory=memory,
    )


def _gpu_runner(
    graph: Graph, program: Program, sessions: Sessions, memory: HostMemory, gpu: GpuResources
) -> BatchRunner:
    given = [program.turned[name].name if name in program.turned else name for name in graph.inputs]
    uploads, computations = bind_gpu_runs(program.runs, sessions, memory, gpu, given, graph.outputs)
    runs = ((i, program.runs[i], computation) for i, computation in computations.items())
    steps = tuple(GpuStep(run.waits, computation, _signal_flag(i, run)) for i, run, computation in runs)
    return partial(queue_steps, uploads, steps, gpu)


def _cpu_runner(program: Program, sessions: Sessions, memory: HostMemory) -> BatchRunner:
    own = [(i, run) for i, run in enumerate(program.runs) if run.device == 0]
    steps = [Step(run.waits, bind_cpu_run(*sessions[i], run, memory), _signal_flag(i, run)) for i, run in own]
    return partial(run_steps, tuple(steps))


def _signal_flag(index: int, run: Run) -> int | None:
    """The flag that a run opens."""
    return index if run.feeds else None


def _input_buffer(program: Program, memory: HostMemory, name: str) -> Array:
    """Where an input is copied to, in its own order of axes."""
    turned = program.turned.get(name)
    if turned is None:
        return memory.array(name)
    return memory.array(turned.name).transpose(np.argsort(turned.axes))


def bind_cpu_run(session: Any, names: Mapping[str, str], run: Run, memory: HostMemory) -> Callable[[], None]:
    """A session bound to a run's tensors, ready to compute.

    Args:
        session: Of the run's operators.
        names: What the session calls the graph's tensors.
        run: Which of them.
        memory: Where they are.
    """
    binding = session.io_binding()
    for name in run.inputs:
        binding.bind_input(names[name], *memory.bind(name))
    for name in run.outputs:
        binding.bind_output(names[name], *memory.bind(name))
    return make_run_callable(session, binding)


PROCESS_BYTES = 48 * 2**20
"""Of anonymous memory that the process takes before it has opened a session; 37 MiB as measured."""
_EXIT_TIMEOUT = 5.0
"""Seconds that the process has to end by itself."""


class SecondProcessClient:
    """The process of the second device. For one thread at a time."""

    def __init__(self, device: Device) -> None:
        """Start it.

        Raises:
            DeviceUnavailableError: The device cannot be had.
        """
        ours, theirs = socket.socketpair()
        own, other = os.eventfd(0), os.eventfd(0)
        self._memory = SharedMemory(CONTROL_BYTES)
        # The kernel closes this pipe when this process ends, and kills the other one then.
        theirs_of_life, self._life = os.pipe()
        # Each process reads the eventfd that the other one writes.
        descriptors = (theirs.fileno(), other, own, self._memory.descriptor, theirs_of_life)
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "ensemble_runtime.partition.execute.second_process", *map(str, descriptors)],
            pass_fds=descriptors,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
        theirs.close()
        os.close(theirs_of_life)
        self._peer = Connection(ours.detach())
        self._descriptors = [own, other]
        self._control = flag_view(self._memory.map, CONTROL_BYTES)
        self.channel = FlagChannel(own, other, self._peer.fileno(), sleep_flags(self._control, 0))
        self._turn = 0
        self._sessions = self._plans = 0
        try:
            self._ask("begin", device)
        except BaseException:
            self.close()
            raise

    def open(self, model: int) -> int:
        """Open a session there, of what a descriptor leads to; returns its number.

        Raises:
            ModelInvalidError: ONNX Runtime refuses the model.
        """
        self._sessions += 1
        self._ask("open", self._sessions, sends=model)
        return self._sessions

    def bind(self, memory: SharedMemory, flags: int, parts: tuple[RemoteRun, ...]) -> int:
        """Send a plan: what to compute, and where; returns the plan's number.

        Args:
            memory: Shared; the flags come first in it.
            flags: Bytes of them.
            parts: In order.
        """
        self._plans += 1
        self._ask("bind", self._plans, memory.size, flags, parts, sends=memory.descriptor)
        return self._plans

    def drop(self, plan: int) -> None:
        """Forget a plan."""
        self._ask("drop", plan)

    def start(self, plan: int) -> int:
        """Start computing a batch by a plan; returns the batch's number. Call `synchronize` next."""
        self._turn = next_sequence(self._turn)
        self._control[PLAN] = plan
        self.channel.open(self._control, STARTED, self._turn)
        return self._turn

    def synchronize(self) -> Exception | None:
        """Wait until it has finished; returns its error, if any."""
        self.channel.wait(self._control, DONE, self._turn)
        if self._control[FAILED] != self._turn:
            return None
        try:
            self._ask("why")
        except Exception as error:
            return error
        return None

    def close(self) -> None:
        """End the process."""
        self._peer.close()
        while self._descriptors:
            os.close(self._descriptors.pop())
        try:
            self._process.wait(_EXIT_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        finally:
            os.close(self._life)

    def _ask(self, *order: object, sends: int | None = None) -> None:
        try:
            self._peer.send(order)
            if sends is not None:
                send_handle(self._peer, sends, self._process.pid)
            answer = self._peer.recv()
        except (EOFError, ConnectionError) as error:
            raise SystemExit("the process of the other device is gone") from error
        if answer is not None:
            raise answer
