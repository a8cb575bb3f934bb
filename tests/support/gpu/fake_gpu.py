"""A fake CUDA provider for ONNX Runtime, with separate device memory and deferred execution on the CPU.

Whole programs run the real provider instead; see `real_provider`. This one remains for the tests that hold back, fail
or inspect single runs within their own process, which cannot load another ONNX Runtime.

The real driver bindings load a stub library (`stub_cuda.c`) that executes queued work late and in stream order, so a
reader that does not synchronize sees stale data. The fake reproduces the ONNX Runtime behavior that partitions rely on,
according to these sources:

- `core/session/IOBinding.cc`: binding copies an input to the device that reads it, unless it is already there. Only
  inputs bound on that device are re-read by every run.
- `core/providers/cuda/cuda_execution_provider.cc`, `user_compute_stream`: runs are enqueued on that stream and
  synchronize with it, unless their options set `disable_synchronize_execution_providers`.
- `core/providers/cuda/rnn/cudnn_rnn_base.cc`: recurrent weights are stored twice. Every run uploads the sequence
  lengths from a buffer that is freed after the next synchronous run.
- `core/providers/cuda/cuda_stream_handle.cc`: closing a session before that aborts the process.
- `core/providers/cuda/cuda_graph.cc`: with `enable_cuda_graph`, runs are captured once per graph ID and thread, unless
  the ID is -1, and must not allocate during capture. Replays use the first binding and leave no buffers.
- The output of a CPU operator inside a run is copied from memory that the session's next run reuses.
- GPU operators read lengths and shapes in host memory when the run is enqueued.

Device memory is initialized to NaN. Using a host address as a device address, or the reverse, is an error.
"""

from __future__ import annotations

import ctypes
import gc
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
from onnxruntime.capi.onnxruntime_pybind11_state import Fail

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.models.devices import cuda

READ_ON_HOST = {
    "ConstantOfShape": (0,),
    "Expand": (1,),
    "GRU": (4,),
    "LSTM": (4,),
    "RNN": (4,),
    "Reshape": (1,),
    "Slice": (1, 2, 3, 4),
}
"""Indices of the inputs that are read in host memory, by operator type."""

DEVICE = Device(name="gpu0", kind=DeviceKind.GPU, type="absent", memory_bytes=2**30, uuid="GPU-0")

LATE = 0.0002
"""Delay of each run, in seconds."""

Bytes = tuple[int, int]
"""Address and size."""

Queued = ctypes.CFUNCTYPE(None, ctypes.c_void_p)


class Crossed(ctypes.Structure):
    """A recorded copy between host and device."""

    _fields_ = (
        ("device", ctypes.c_uint64),
        ("host", ctypes.c_uint64),
        ("size", ctypes.c_uint64),
        ("down", ctypes.c_int),
        ("pinned", ctypes.c_int),
    )


def at(address: int, size: int) -> np.ndarray:
    if not size:
        return np.zeros(0, np.uint8)
    return np.frombuffer((ctypes.c_uint8 * size).from_address(address), np.uint8)


def replace_operator(intended: str, computed: str, model: onnx.ModelProto) -> None:
    for node in model.graph.node:
        if node.op_type == intended:
            node.op_type = computed


class AbsentGpu:
    """The fake device's state, fault injection, and recorded transfers."""

    def __init__(self, library: Path) -> None:
        self.stub = ctypes.CDLL(str(library))
        self.stub.stub_owns.argtypes = (ctypes.c_uint64, ctypes.c_size_t)
        self.stub.stub_copy.restype = Crossed
        self.stub.stub_limit.argtypes = self.stub.stub_take.argtypes = self.stub.stub_give.argtypes = (ctypes.c_size_t,)
        self.stub.stub_held.restype = self.stub.stub_most_held.restype = ctypes.c_size_t
        self.stub.cuLaunchHostFunc.argtypes = (ctypes.c_void_p, Queued, ctypes.c_void_p)
        self.stub.cuStreamSynchronize.argtypes = (ctypes.c_void_p,)
        self.odd: list[Bytes] = []
        """Bound tensors that are not 16-byte aligned."""
        self.awaited = 0
        """Number of synchronous runs."""
        self.starts = True
        """Whether CUDA initializes. If not, ONNX Runtime warns and falls back to the CPU."""
        self.told: dict[str, Any] = {}
        """The options of the most recently created provider."""
        self.refuses: Exception | None = None
        """An exception for the provider's constructor to raise."""
        self.host_only: set[str] = set()
        """Operator types that fall back to the CPU inside a GPU run."""
        self.at_once = False
        """Whether runs execute, and thus fail, as soon as they are enqueued."""
        self.fails = False
        """Whether such immediate runs fail."""
        self.failures: list[BaseException] = []
        self.left = 0
        """The largest number of runs with unfreed buffers in any session so far."""
        self.aborts = 0
        """Number of sessions closed with unfreed buffers."""
        self.lost = False
        self.stray = 0
        """Number of runs on freed memory, or on memory that the host overwrote before it was copied."""
        self.queued = 0
        """Number of runs enqueued so far."""
        self.kept: list[Any] = []
        """References to the enqueued callbacks."""
        self.captures = 0
        """Number of captured CUDA graphs."""
        self.alter_graph: Callable[[onnx.ModelProto], None] | None = None
        """Changes each graph before the device computes it, as a faulty kernel would."""
        self._free = threading.Event()
        self._free.set()

    def clear(self) -> None:
        self.stub.stub_forget_copies()

    @property
    def crossed(self) -> Iterator[Crossed]:
        return (self.stub.stub_copy(i) for i in range(self.stub.stub_copies()))

    @property
    def up(self) -> list[Bytes]:
        """The device ranges of all uploads."""
        return [(x.device, x.size) for x in self.crossed if not x.down]

    @property
    def down(self) -> list[Bytes]:
        """The device ranges of all downloads."""
        return [(x.device, x.size) for x in self.crossed if x.down]

    @property
    def held(self) -> int:
        """Allocated bytes, including weights."""
        return int(self.stub.stub_held())

    @property
    def most_held(self) -> int:
        """Peak allocated bytes."""
        return int(self.stub.stub_most_held())

    def limit(self, size: int) -> None:
        """Set the device's memory size."""
        self.stub.stub_limit(size)

    @property
    def pinned(self) -> int:
        """Number of pinned host ranges."""
        return int(self.stub.stub_pinned())

    @contextmanager
    def held_up(self) -> Iterator[None]:
        """Block runs from executing until `let_go`."""
        self._free.clear()
        try:
            yield
        finally:
            self.let_go()

    def let_go(self) -> None:
        self._free.set()

    def free(self) -> None:
        """Wait until runs are unblocked."""
        self._free.wait()

    def check(self, kind: str, address: int, size: int) -> None:
        owned = bool(self.stub.stub_owns(address, size))
        assert owned == (kind == "cuda"), f"{size} bytes are not in the memory of {kind}"

    def lose(self) -> None:
        """Simulate an illegal memory access."""
        self.lost = True
        self.stub.stub_break()

    def closed(self, leaves: list[int]) -> None:
        """Record the closing of a session, given its runs with unfreed buffers."""
        self.aborts += bool(leaves)


class Binding:
    def __init__(self, gpu: AbsentGpu, session: Session) -> None:
        self._gpu, self._on_host = gpu, session.on_host
        self.inputs: dict[str, np.ndarray] = {}
        self.outputs: dict[str, np.ndarray] = {}
        self.plain_runs = 0
        self.there: list[Bytes] = []
        """The bound ranges of device memory."""

    @property
    def _iobinding(self) -> Binding:
        return self

    def bind_input(self, name: str, kind: str, _: int, dtype: Any, shape: Sequence[int], address: int) -> None:
        array = self._tensor(kind, dtype, shape, address)
        wanted = "cpu" if name in self._on_host else "cuda"
        self.inputs[name] = array if kind == wanted else array.copy()

    def bind_output(self, name: str, kind: str, _: int, dtype: Any, shape: Sequence[int], address: int) -> None:
        assert address
        assert kind == "cuda", "an output on the host would be copied there by the run, which nothing waits for"
        self.outputs[name] = self._tensor(kind, dtype, shape, address)

    def synchronize_outputs(self) -> None:
        """Do nothing, because a session without a stream runs synchronously."""

    def _tensor(self, kind: str, dtype: Any, shape: Sequence[int], address: int) -> np.ndarray:
        size = int(np.prod(shape, dtype=np.int64)) * np.dtype(dtype).itemsize
        self._gpu.check(kind, address, size)
        if kind == "cuda":
            self.there.append((address, size))
            if address % 16:
                self._gpu.odd.append((address, size))
        return at(address, size).view(dtype).reshape(shape)


@dataclass
class Work:
    """A session's enqueued work, which can outlive the session."""

    gpu: AbsentGpu
    real: Any
    under_way: int = 0
    left: list[int] = field(default_factory=list)
    """The runs with unfreed buffers."""

    def compute(self, binding: Binding, given: dict[str, np.ndarray], awaited: bool) -> None:
        time.sleep(LATE)
        if self.gpu.at_once and self.gpu.fails:
            raise RuntimeError("this run fails")
        self.gpu.free()
        results = self.real.run(list(binding.outputs), given)
        for result, array in zip(results, binding.outputs.values(), strict=True):
            array[...] = result
        self.under_way -= 1
        if awaited:
            self.left.clear()

    def queue(self, compute: Callable[[], None], stream: int) -> None:
        def work(_: object) -> None:
            try:
                compute()
            except Exception as error:
                self.gpu.failures.append(error)
                self.gpu.lose()

        self.gpu.kept.append(Queued(work))  # the library holds only a pointer
        assert self.gpu.stub.cuLaunchHostFunc(stream, self.gpu.kept[-1], None) in {0, 700}


class Session:
    """A session on the fake device."""

    def __init__(self, gpu: AbsentGpu, real: Any, model: onnx.ModelProto, stream: int | None, recorded: bool) -> None:
        self._gpu, self._stream, self._recorded, self._work = gpu, stream, recorded, Work(gpu, real)
        self._op_types = {node.op_type for node in model.graph.node}
        readers: dict[str, list[bool]] = {}
        for node in model.graph.node:
            for i, name in enumerate(node.input):
                readers.setdefault(name, []).append(i in READ_ON_HOST.get(node.op_type, ()))
        self.on_host = {name for name, places in readers.items() if all(places)}
        for name in ("get_inputs", "get_outputs"):
            setattr(self, name, getattr(real, name))
        self.run = lambda names, inputs, _options=None: real.run(names, inputs)  # the options may name the GPU's arena
        cached = {x for node in model.graph.node if node.op_type in {"GRU", "LSTM", "RNN"} for x in node.input[1:4]}
        weights = sum(x.ByteSize() * (1 + (x.name in cached)) for x in model.graph.initializer)
        gc.collect()  # unreferenced memory is freed
        if weights > gpu.told.get("gpu_mem_limit", weights) or not gpu.stub.stub_take(weights):
            raise RuntimeError(f"Failed to allocate memory for requested buffer of size {weights}")
        weakref.finalize(self, gpu.stub.stub_give, weights)
        self._graphs: dict[tuple[int, str], Binding] | None = None
        self._recurrent = bool(cached)
        weakref.finalize(self, gpu.closed, self._work.left)

    @property
    def _sess(self) -> Session:
        return self

    def get_providers(self) -> list[str]:
        return ["CUDAExecutionProvider", "CPUExecutionProvider"]

    def get_input_memory_infos(self) -> list[SimpleNamespace]:
        inputs = self._work.real.get_inputs()
        return [SimpleNamespace(name="Cpu" if x.name in self.on_host else "Cuda") for x in inputs]

    def get_provider_graph_assignment_info(self) -> list[SimpleNamespace]:
        assert self._recorded, "the session option that records the assignment is not set"
        there = [SimpleNamespace(ep_name="CUDAExecutionProvider")]
        here = [SimpleNamespace(ep_name="CPUExecutionProvider")]
        return there + (here if self._gpu.host_only & self._op_types else [])

    def with_graphs(self) -> Session:
        """Enable CUDA graph capture."""
        if self._gpu.host_only & self._op_types:
            raise Fail("This session cannot use the CUDA Graph feature as requested by the user")
        plain, self._graphs = self.run, {}

        def run(names: Sequence[str], inputs: dict[str, np.ndarray], options: Any = None) -> Any:
            assert options.get_run_config_entry("gpu_graph_id") == "-1", "it would be captured with what it was given"
            return plain(names, inputs)

        self.run = run
        return self

    def io_binding(self) -> Binding:
        return Binding(self._gpu, self)

    def run_with_iobinding(self, binding: Binding, options: Any = None) -> None:
        gpu, work, replayed = self._gpu, self._work, False
        if self._graphs is not None:
            name = options.get_run_config_entry("gpu_graph_id")
            key = threading.get_ident(), name
            replayed = key in self._graphs
            binding.plain_runs += name == "-1"
            if name != "-1":
                assert replayed or binding.plain_runs > 1, (
                    "operation not permitted when stream is capturing: cudaMalloc"
                )
                gpu.captures += not replayed
                binding = self._graphs.setdefault(key, binding)
        if self._stream is None:
            assert options is None, "a run whose stream is not known has to be waited for"
            work.under_way += 1
            work.compute(binding, dict(binding.inputs), awaited=True)
            return
        gpu.queued += 1
        reused = work.under_way and gpu.host_only & self._op_types
        gpu.stray += bool(reused) or not all(gpu.stub.stub_owns(*there) for there in binding.there)
        if self._recurrent and not replayed:
            work.left.append(gpu.queued)
        gpu.left = max(gpu.left, len(work.left))
        given = {name: x.copy() if name in self.on_host else x for name, x in binding.inputs.items()}
        awaited = not on(options.get_run_config_entry, "disable_synchronize_execution_providers")
        gpu.awaited += awaited
        work.under_way += 1
        if gpu.at_once:
            gpu.stub.cuStreamSynchronize(self._stream)
            try:
                work.compute(binding, given, awaited)
            finally:
                if awaited:
                    work.left.clear()
            return
        work.queue(partial(work.compute, binding, given, awaited), self._stream)
        if awaited:
            gpu.stub.cuStreamSynchronize(self._stream)


def on(entry: Callable[[str], str], key: str) -> bool:
    try:
        return entry(key) == "1"
    except RuntimeError:  # it is not set
        return False


def install(patch: pytest.MonkeyPatch, library: Path) -> AbsentGpu:
    """Patch the fake device into this process's ONNX Runtime, with `library` as the driver."""
    gpu = AbsentGpu(library)
    real = onnxruntime.InferenceSession

    def session(model: Any, options: Any = None, providers: Sequence[Any] = (), **more: Any) -> Any:
        found = real(model, options, providers=["CPUExecutionProvider"])
        of_cuda = [provider[1] for provider in providers if provider[0] == "CUDAExecutionProvider"]
        if not of_cuda:
            return found
        assert more == {"enable_fallback": 0}, "ONNX Runtime would retry without CUDA and print to stdout"
        gpu.told = of_cuda[0]
        if gpu.refuses is not None:
            raise gpu.refuses
        if not gpu.starts:
            return found
        stream = of_cuda[0].get("user_compute_stream")
        parsed = onnx.load(model) if isinstance(model, str) else onnx.load_from_string(model)
        if gpu.alter_graph is not None:
            gpu.alter_graph(parsed)
            found = real(parsed.SerializeToString(), options, providers=["CPUExecutionProvider"])
        recorded = on(options.get_session_config_entry, "session.record_ep_graph_assignment_info")
        made = Session(gpu, found, parsed, None if stream is None else int(stream), recorded)
        return made.with_graphs() if of_cuda[0].get("enable_cuda_graph") else made

    patch.setattr(cuda, "LIBRARY", str(library))
    patch.setattr(onnxruntime, "InferenceSession", session)
    patch.setattr(onnxruntime, "get_available_providers", lambda: ["CUDAExecutionProvider", "CPUExecutionProvider"])
    patch.setattr(onnxruntime, "preload_dlls", lambda: None)
    return gpu


def twice(crossings: Sequence[Bytes]) -> int:
    """Count the bytes that were transferred more than once."""
    seen: set[int] = set()
    again = 0
    for address, size in crossings:
        found = range(address, address + size)
        again += len(seen.intersection(found))
        seen.update(found)
    return again


def until(holds: Callable[[], bool]) -> None:
    """Wait until a condition holds."""
    last = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < last
        time.sleep(0.001)
