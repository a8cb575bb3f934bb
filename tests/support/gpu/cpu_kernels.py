"""Replaces torch's CUDA kernels with CPU implementations that run in stream order.

torch itself is unmodified, with its own allocator, streams, events and CUDA graphs, on top of the stub driver and
runtime (`stub_cuda.c`, `stub_cudart.c`). A graph replay recomputes each operator from the current memory contents.
Operators that need pending device results synchronize, and fail during a capture. Matrix products and convolutions
round to TF32 wherever torch allows it.
"""

from __future__ import annotations

import ctypes
import itertools
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

_ATEN = "aten::"
_UNCHANGED = {
    "_efficientzerotensor", "_fused_sdp_choice", "_reshape_alias", "as_strided", "empty", "empty_strided", "is_set_to",
    "record_stream", "resize_", "set_", "unfold", "view", "view_as_complex", "view_as_real",
}  # fmt: skip
"""Operators that compute nothing, and keep torch's implementation."""
_COMPOSITE = {
    "_convolution", "convolution", "copy_", "gru.input", "lstm.input", "rnn_relu.input", "rnn_tanh.input",
    "scaled_dot_product_attention",
}  # fmt: skip
"""Composite operators that are replaced entirely, since they decompose into kernels that have no CPU version."""
_SYNCHRONIZING = {"_unique2", "equal", "index.Tensor", "masked_select", "nonzero", "unique_consecutive", "unique_dim"}
"""Operators whose output shape depends on their input values."""
_MIXING = {"_index_put_impl_", "_pack_padded_sequence", "index.Tensor"}
"""Operators that accept some host tensors."""
_MULTIPLYING = {"addmm", "baddbmm", "bmm", "mm"}
_BITS = -1 << 13
"""The bits of an FP32 value that TF32 keeps."""

_Called = ctypes.CFUNCTYPE(None, ctypes.c_void_p)


class _DeviceView:
    """A device tensor as a kernel sees it: an address and strides."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._address, self.dtype = tensor.data_ptr(), tensor.dtype
        self.size, self._strides = tuple(tensor.size()), tuple(tensor.stride())

    def example(self, number: int) -> torch.Tensor:
        """Return a CPU tensor of the same layout, for probing an operator's outputs and errors."""
        return torch.empty_strided(self.size, self._strides, dtype=self.dtype).fill_(number)

    def tensor(self) -> torch.Tensor:
        if 0 in self.size:
            return torch.empty_strided(self.size, self._strides, dtype=self.dtype)
        span = 1 + sum((count - 1) * stride for count, stride in zip(self.size, self._strides, strict=True))
        memory = (ctypes.c_char * (span * self.dtype.itemsize)).from_address(self._address)
        return torch.frombuffer(memory, dtype=self.dtype).as_strided(self.size, self._strides)


class CpuKernels:
    """Runs the work that is enqueued on streams."""

    def __init__(self, library: Path) -> None:
        """Use `library`, which contains both stubs and which torch has been loaded with."""
        stub = ctypes.CDLL(str(library))
        stub.stub_stream.restype = ctypes.c_void_p
        stub.cudaGetErrorString.restype = ctypes.c_char_p
        stub.stub_stream.argtypes = (ctypes.c_void_p,)
        stub.cuLaunchHostFunc.argtypes = (ctypes.c_void_p, _Called, ctypes.c_void_p)
        self._stub, self._numbers = stub, itertools.count(1)
        self._once: dict[int, Callable[[], object]] = {}
        self._captured: dict[int, Callable[[], object]] = {}
        """Work that graphs have captured and may replay."""
        self._call = _Called(self._compute)
        self.failed: list[Exception] = []

    def launch(self, work: Callable[[], object]) -> None:
        """Enqueue work on the current stream, or add it to the graph that is being captured."""
        number = next(self._numbers)
        (self._captured if torch.cuda.is_current_stream_capturing() else self._once)[number] = work
        stub = self._stub
        stream = stub.stub_stream(torch.cuda.current_stream().cuda_stream)
        if error := stub.cuLaunchHostFunc(stream, self._call, number):
            raise RuntimeError(f"CUDA error: {stub.cudaGetErrorString(error).decode()}")

    def _compute(self, number: int) -> None:
        try:
            with torch.inference_mode():
                (self._captured.get(number) or self._once.pop(number))()
        except Exception as error:
            self.failed.append(error)
            print(f"a kernel has failed: {error!r}", file=sys.stderr)
            self._stub.stub_break()  # like a device-side assertion


def compute_on_cores(library: Path) -> CpuKernels:
    """Replace torch's kernels in this process."""
    cores = CpuKernels(library)
    torch.backends.cudnn.enabled = False  # otherwise used for recurrent layers and batch norms
    torch._C._jit_override_can_fuse_on_gpu(False)  # the fuser would generate kernels
    for kind in ("cudnn", "flash", "mem_efficient"):
        getattr(torch.backends.cuda, f"enable_{kind}_sdp")(False)  # these attention kernels have no CPU version
    found = torch._C._dispatch_get_registrations_for_dispatch_key("CUDA")
    names = {name.removeprefix(_ATEN) for name in found if name.startswith(_ATEN)} | _COMPOSITE
    cores.operators = torch.library.Library("aten", "IMPL")
    for name in sorted(names):
        base, _, overload = name.partition(".")
        operator = getattr(getattr(torch.ops.aten, base, None), overload or "default", None)
        if base in _UNCHANGED or operator is None:
            continue
        special = {"copy_": _copy, "_local_scalar_dense": _number}.get(name)
        replaced = partial(special, cores) if special else _Kernel(cores, name, operator)
        cores.operators.impl(name, replaced, "CUDA", allow_override=True)
    return cores


class _Kernel:
    """The replacement of one operator."""

    def __init__(self, cores: CpuKernels, name: str, operator: Any) -> None:
        self._cores, self._name, self._operator = cores, name, operator
        arguments = operator._schema.arguments
        self._names = [argument.name for argument in arguments]
        self._takes_indices = any(word in name for word in ("embedding", "gather", "index", "scatter", "take"))
        """Whether its integer inputs are indices, of which only 0 is certain to be valid."""
        self._written = [x.name for x in arguments if x.alias_info is not None and x.alias_info.is_write]
        products = name.partition(".")[0] in _MULTIPLYING | {"_convolution", "convolution"}
        self._adds_up_in_fp32 = products and not self._written
        """Whether FP16 products accumulate in FP32, as on tensor cores. FP16 on CPU is ten times slower."""

    def __call__(self, *given: Any, **named: Any) -> Any:
        tracing = torch._C._get_tracing_state()
        if tracing is None:  # within a dispatch mode, the state cannot be set
            return self._launched(given, named)
        torch._C._set_tracing_state(None)  # the tracer has recorded the operator, and must not record its parts
        try:
            return self._launched(given, named)
        finally:
            torch._C._set_tracing_state(tracing)

    def _launched(self, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
        places: dict[int, _DeviceView] = {}

        def placed(tensor: torch.Tensor) -> Any:
            return places.setdefault(id(tensor), _DeviceView(tensor)) if tensor.is_cuda else tensor

        arguments = tree_map_only(torch.Tensor, placed, (given, named))
        if self._name not in _MIXING and any(isinstance(x, torch.Tensor) and x.dim() for x in tree_leaves(arguments)):
            raise RuntimeError("Expected all tensors to be on the same device, but found at least two devices")
        rounds = self._uses_tf32(given)

        def compute(read: Callable[[_DeviceView], torch.Tensor]) -> Any:
            plain, keywords = tree_map_only(_DeviceView, read, arguments)
            keywords = tree_map_only(torch.device, lambda _: torch.device("cpu"), keywords)
            if rounds:
                plain = tree_map_only(torch.Tensor, _in_tf32, plain)
            if not self._adds_up_in_fp32 or not any(_is_half(x) for x in tree_leaves(plain)):
                return self._operator(*plain, **keywords)
            found = self._operator(*tree_map_only(torch.Tensor, torch.Tensor.float, plain), **keywords)
            return tree_map_only(torch.Tensor, torch.Tensor.half, found)

        if self._synchronizes(given):
            torch.cuda.current_stream().synchronize()
            return tree_map_only(torch.Tensor, lambda tensor: tensor.cuda(), compute(_DeviceView.tensor))
        example = compute(lambda place: place.example(0 if self._takes_indices else 1))
        if self._written:
            targets = self._targets(given, named)
            for target, like in zip(tree_leaves(targets), tree_leaves(example), strict=True):
                if target.size() != like.size():  # such as an empty output tensor
                    places[id(target)].__init__(target.resize_(like.size()))
            self._cores.launch(partial(compute, _DeviceView.tensor))
            return targets
        made = tree_map_only(
            torch.Tensor, lambda x: torch.empty_strided(x.size(), x.stride(), dtype=x.dtype, device="cuda"), example
        )
        output_views = [_DeviceView(tensor) for tensor in tree_leaves(made) if isinstance(tensor, torch.Tensor)]

        def write_outputs() -> None:
            found = [tensor for tensor in tree_leaves(compute(_DeviceView.tensor)) if isinstance(tensor, torch.Tensor)]
            for place, tensor in zip(output_views, found, strict=True):
                place.tensor().copy_(tensor)

        self._cores.launch(write_outputs)
        return made

    def _synchronizes(self, given: tuple[Any, ...]) -> bool:
        masked = self._name != "index.Tensor" or any(x is not None and x.dtype is torch.bool for x in given[1])
        return self._name in _SYNCHRONIZING and masked

    def _uses_tf32(self, given: tuple[Any, ...]) -> bool:
        """Return whether torch may use TF32 for this call."""
        if self._name == "_convolution":
            return bool(given[-1])  # the caller's `allow_tf32` argument
        if self._name == "convolution":
            return torch.backends.cudnn.allow_tf32
        return self._name.partition(".")[0] in _MULTIPLYING and torch.backends.cuda.matmul.allow_tf32

    def _targets(self, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
        called = dict(zip(self._names, given, strict=False)) | named
        targets = [called[name] for name in self._written]
        returned = len(self._operator._schema.returns)
        return None if not returned else targets[0] if returned == 1 else tuple(targets)


def _in_tf32(tensor: torch.Tensor) -> torch.Tensor:
    if tensor.dtype is not torch.float32:
        return tensor
    return (tensor.contiguous().view(torch.int32) & _BITS).view(torch.float32)


def _is_half(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.dtype is torch.float16


def _copy(cores: CpuKernels, target: torch.Tensor, source: torch.Tensor, non_blocking: bool = False) -> torch.Tensor:
    if target.is_cuda:
        there = _DeviceView(target)
        if source.is_cuda:
            cores.launch(partial(_put, there, _DeviceView(source)))
        else:  # a copy from pageable memory has read its source when it returns
            rows = source if non_blocking and source.is_pinned() else source.clone()
            cores.launch(lambda: there.tensor().copy_(rows))
        return target
    there = _DeviceView(source)
    cores.launch(lambda: target.copy_(there.tensor()))
    if not (non_blocking and target.is_pinned()):
        torch.cuda.current_stream().synchronize()
    return target


def _put(there: _DeviceView, source: _DeviceView) -> None:
    there.tensor().copy_(source.tensor())


def _number(cores: CpuKernels, source: torch.Tensor) -> Any:
    return _copy(cores, torch.empty(source.size(), dtype=source.dtype), source).item()
