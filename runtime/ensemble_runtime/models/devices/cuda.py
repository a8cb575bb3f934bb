"""A minimal ctypes binding of the CUDA driver API (streams, events, copies, pinned memory), and CUDA error parsing.

The driver API is available on every GPU machine, whichever CUDA version the frameworks were built for. All work uses
the device's primary context, and the frameworks compute on streams created here. See
https://docs.nvidia.com/cuda/cuda-driver-api.
"""

from __future__ import annotations

import ctypes
import re
import weakref
from collections.abc import Callable
from contextlib import suppress
from ctypes import POINTER, byref, c_char_p, c_float, c_int, c_size_t, c_ubyte, c_uint, c_uint64, c_void_p
from dataclasses import dataclass
from typing import Any, cast

from ensemble_runtime.errors import DeviceUnavailableError, OutOfMemoryError

LIBRARY = "libcuda.so.1"

_OUT_OF_MEMORY, _NOT_READY = 2, 600
_NON_BLOCKING, _PORTABLE = 1, 1
_BLOCKING_SYNC, _DISABLE_TIMING = 1, 2


_HANDLE, _ADDRESS, _SIZE, _FLAGS = c_void_p, c_uint64, c_size_t, c_uint
_FUNCTIONS: dict[str, tuple[Any, ...]] = {
    "cuInit": (_FLAGS,),
    "cuDeviceGet": (POINTER(c_int), c_int),
    "cuDevicePrimaryCtxRetain": (POINTER(_HANDLE), c_int),
    "cuCtxSetCurrent": (_HANDLE,),
    "cuStreamCreate": (POINTER(_HANDLE), _FLAGS),
    "cuStreamWaitEvent": (_HANDLE, _HANDLE, _FLAGS),
    "cuStreamSynchronize": (_HANDLE,),
    "cuMemcpyHtoDAsync_v2": (_ADDRESS, c_void_p, _SIZE, _HANDLE),
    "cuMemcpyDtoHAsync_v2": (c_void_p, _ADDRESS, _SIZE, _HANDLE),
    "cuMemcpyDtoDAsync_v2": (_ADDRESS, _ADDRESS, _SIZE, _HANDLE),
    "cuMemsetD8Async": (_ADDRESS, c_ubyte, _SIZE, _HANDLE),
    "cuEventCreate": (POINTER(_HANDLE), _FLAGS),
    "cuEventDestroy_v2": (_HANDLE,),
    "cuEventRecord": (_HANDLE, _HANDLE),
    "cuEventQuery": (_HANDLE,),
    "cuEventSynchronize": (_HANDLE,),
    "cuEventElapsedTime": (POINTER(c_float), _HANDLE, _HANDLE),
    "cuMemAlloc_v2": (POINTER(_ADDRESS), _SIZE),
    "cuMemFree_v2": (_ADDRESS,),
    "cuMemHostRegister_v2": (c_void_p, _SIZE, _FLAGS),
    "cuMemHostUnregister": (c_void_p,),
}


class CudaError(DeviceUnavailableError):
    """A CUDA driver call failed."""


@dataclass(frozen=True, slots=True)
class MemoryCopy:
    """The addresses and size of a copy between host and device memory."""

    device_address: int
    host_address: int
    size: int


class CudaContext:
    """The primary context of the first visible GPU. Each thread must call `make_current` before using it."""

    def __init__(self) -> None:
        """Retain the primary context for the lifetime of the process.

        Raises:
            DeviceUnavailableError: There is no driver or no GPU.
            OutOfMemoryError: The GPU has no memory for a context.
        """
        try:
            self._library = ctypes.CDLL(LIBRARY)
        except OSError as error:
            raise DeviceUnavailableError(f"{LIBRARY} cannot be loaded: {error}; install NVIDIA's driver") from error
        device, context = c_int(), c_void_p()
        try:
            self.calls = {name: self._load_function(name, types) for name, types in _FUNCTIONS.items()}
            self.calls["cuInit"](0)
            self.calls["cuDeviceGet"](byref(device), 0)
            self.calls["cuDevicePrimaryCtxRetain"](byref(context), device)
            self._context = context
            self.make_current()
        except (CudaError, AttributeError) as error:
            raise DeviceUnavailableError(
                f"CUDA failed to initialize: {error}; check the driver with nvidia-smi"
            ) from error

    def make_current(self) -> None:
        self.calls["cuCtxSetCurrent"](self._context)

    def _load_function(self, name: str, types: tuple[Any, ...]) -> Callable[..., int]:
        """Return a driver function that raises `CudaError` or `OutOfMemoryError` on failure."""
        permitted = {0, _NOT_READY} if name == "cuEventQuery" else {0}

        def checked(result: int, *_: object) -> int:
            if result == _OUT_OF_MEMORY:
                raise OutOfMemoryError(f"the GPU is out of memory ({name})")
            if result not in permitted:
                raise CudaError(f"{name}: {self._error_name(result)}")
            return result

        found = getattr(self._library, name)
        found.argtypes, found.restype, found.errcheck = types, c_int, checked
        return cast(Callable[..., int], found)

    def _error_name(self, result: int) -> str:
        name = c_char_p()
        self._library.cuGetErrorName(c_int(result), byref(name))
        return name.value.decode() if name.value else f"error {result}"


class Stream:
    """A CUDA stream.

    It is never destroyed, because ONNX Runtime does not report when the last session that uses it is gone.
    """

    def __init__(self, cuda: CudaContext) -> None:
        """Create a stream that does not synchronize with the default stream."""
        handle = c_void_p()
        cuda.calls["cuStreamCreate"](byref(handle), _NON_BLOCKING)
        assert handle.value is not None, "made"
        self.handle = handle.value
        self._wait_event = cuda.calls["cuStreamWaitEvent"]
        self._upload = cuda.calls["cuMemcpyHtoDAsync_v2"]
        self._download = cuda.calls["cuMemcpyDtoHAsync_v2"]
        self._copy_on_device = cuda.calls["cuMemcpyDtoDAsync_v2"]
        self._memset = cuda.calls["cuMemsetD8Async"]
        self._synchronize = cuda.calls["cuStreamSynchronize"]

    def wait_event(self, event: Event) -> None:
        """Make later work wait for a previously recorded event."""
        self._wait_event(self.handle, event.handle, 0)

    def upload(self, copy: MemoryCopy) -> None:
        """Enqueue a host-to-device copy."""
        self._upload(copy.device_address, copy.host_address, copy.size, self.handle)

    def download(self, copy: MemoryCopy) -> None:
        """Enqueue a device-to-host copy."""
        self._download(copy.host_address, copy.device_address, copy.size, self.handle)

    def copy_on_device(self, to: int, source: int, size: int) -> None:
        self._copy_on_device(to, source, size, self.handle)

    def clear(self, address: int, size: int) -> None:
        """Enqueue a zero fill of device memory."""
        self._memset(address, 0, size, self.handle)

    def synchronize(self) -> None:
        """Wait for all enqueued work."""
        self._synchronize(self.handle)


class Event:
    """A reusable CUDA event."""

    def __init__(self, cuda: CudaContext, *, timed: bool = False, blocking: bool = False) -> None:
        """Create an event. With `blocking`, a waiting thread sleeps instead of spinning, and wakes slightly later."""
        handle = c_void_p()
        cuda.calls["cuEventCreate"](
            byref(handle), (0 if timed else _DISABLE_TIMING) | (_BLOCKING_SYNC if blocking else 0)
        )
        assert handle.value is not None, "made"
        self.handle = handle.value
        self._record = cuda.calls["cuEventRecord"]
        self._query = cuda.calls["cuEventQuery"]
        self._wait = cuda.calls["cuEventSynchronize"]
        self._elapsed = cuda.calls["cuEventElapsedTime"]
        _release_on_finalize(self, cuda, "cuEventDestroy_v2", self.handle)

    def record(self, stream: Stream) -> None:
        """Record the event after the work enqueued on `stream` so far."""
        self._record(self.handle, stream.handle)

    def is_complete(self) -> bool:
        """Return whether the recorded work has completed."""
        return self._query(self.handle) == 0

    def wait(self) -> None:
        """Wait for the recorded work."""
        self._wait(self.handle)

    def seconds_since(self, other: Event) -> float:
        """Return the seconds from `other` to this event. Both must be timed and complete."""
        milliseconds = c_float()
        self._elapsed(byref(milliseconds), other.handle, self.handle)
        return milliseconds.value / 1000


class DeviceBuffer:
    """Uninitialized device memory, freed when the object is garbage-collected."""

    def __init__(self, cuda: CudaContext, size: int) -> None:
        """Allocate `size` bytes.

        Raises:
            OutOfMemoryError: The GPU is out of memory.
        """
        address = c_uint64()
        cuda.calls["cuMemAlloc_v2"](byref(address), max(1, size))
        self.address = address.value
        self.size = size
        _release_on_finalize(self, cuda, "cuMemFree_v2", self.address)


class PinnedMemory:
    """Page-locked host memory for asynchronous copies, unpinned when the object is garbage-collected.

    Copies of pageable memory also work, but go through a staging buffer and block the calling thread.
    """

    def __init__(self, cuda: CudaContext, address: int, size: int) -> None:
        """Pin a page-aligned range, which must stay mapped.

        Raises:
            CudaError, OutOfMemoryError: The driver cannot pin the range.
        """
        cuda.calls["cuMemHostRegister_v2"](address, size, _PORTABLE)
        _release_on_finalize(self, cuda, "cuMemHostUnregister", address)


def _release_on_finalize(owner: object, cuda: CudaContext, release_function: str, handle: int) -> None:
    def release() -> None:
        with suppress(CudaError, OutOfMemoryError):  # after a device failure, process exit releases it
            cuda.make_current()  # finalizers run on any thread
            cuda.calls[release_function](handle)

    weakref.finalize(owner, release).atexit = False


# Torch and ONNX Runtime have no exception classes for CUDA errors, so their messages are parsed.


_LIBRARY_PATTERN = r"\bcu(?:da|dnn|blas|fft|rand|sparse|solver)"
_CUDA_ERROR = re.compile(
    rf"{_LIBRARY_PATTERN}(?: \w+)? (?:error|failure)\b|{_LIBRARY_PATTERN}_(?:error|status)_|error \[cuda\]",
    re.IGNORECASE,
)
_MODEL_ERROR = re.compile(
    r"assert|illegal|misaligned|invalid(?! device)|launch|bad_param|not_supported|execution_failed", re.IGNORECASE
)
"""Matches errors that the model causes, as opposed to the state of the GPU."""


def find_cuda_error(error: BaseException) -> str | None:
    """Return the message of CUDA or one of its libraries in an exception, or None.

    The last matching line is used, because TorchScript prints the model's code before it and torch adds advice after
    it.
    """
    lines = [line.strip() for line in str(error).splitlines() if _CUDA_ERROR.search(line)]
    return shorten_cuda_message(lines[-1]) if lines else None


def shorten_cuda_message(line: str) -> str:
    """Limit an error line to 500 characters. ONNX Runtime puts a long C++ signature before the cause."""
    cause = re.search(r"\bCU\w+ failure -?\d+:", line)
    return line[cause.start() if cause else 0 :][:500]


def is_gpu_unavailable(error: BaseException) -> bool:
    """Return whether an error means that the GPU is unusable: busy, lost, or with an incompatible driver."""
    found = find_cuda_error(error)
    return found is not None and _MODEL_ERROR.search(found) is None
