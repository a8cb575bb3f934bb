"""The dtypes, devices and flags with which a program calls a module on its GPU.

A worker sees no GPU, and computes in FP32 where the program has 16 bits. Its calls therefore lack these.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Self

from pydantic import BaseModel, ConfigDict

from ensemble_runtime.config import Precision

HALF_NAMES = ("float16", "bfloat16")
_AUTOCAST_NAMES = {Precision.FP16: "float16", Precision.BF16: "bfloat16"}


class Convention(BaseModel):
    """That of one call. A layout stores it."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    autocast: str | None = None
    """The dtype of autocast on the GPU, if that is enabled."""
    tf32_flags: tuple[bool, bool] = (False, True)
    """Whether TF32 is allowed in matrix products, and in cuDNN."""
    dtypes: tuple[str, ...] = ()
    """That of each tensor among the arguments."""
    host_tensors: tuple[int, ...] = ()
    """The positions of those that stay on the CPU beside a module on a GPU, such as the lengths of sequences."""

    @classmethod
    def observe(cls, module: Any, tensors: Sequence[Any]) -> Self:
        """Return the convention of a call that this thread is about to make."""
        torch = sys.modules["torch"]
        is_on_gpu = has_gpu_weights(module)
        has_autocast = is_on_gpu and torch.is_autocast_enabled("cuda")
        host_tensors = tuple(index for index, tensor in enumerate(tensors) if tensor.is_cpu)
        moves_all_itself = len(host_tensors) == len(tensors)
        return cls(
            autocast=name_dtype(torch.get_autocast_dtype("cuda")) if has_autocast else None,
            tf32_flags=read_tf32_flags(),
            dtypes=tuple(name_dtype(tensor.dtype) for tensor in tensors),
            host_tensors=host_tensors if is_on_gpu and not moves_all_itself else (),
        )

    def with_precision(self, precision: Precision) -> Self:
        """Return the convention for a member whose `precision` the user may have changed."""
        if precision is Precision.FP32_STRICT:
            return self.model_copy(update={"tf32_flags": (False, False)})
        return self.model_copy(update={"autocast": self.autocast or _AUTOCAST_NAMES.get(precision)})

    def convert(self, tensors: Sequence[Any], device: Any) -> list[Any]:
        """Return copies of a call's tensors, as the program would have passed them."""
        torch = sys.modules["torch"]
        has_same_count = len(tensors) == len(self.dtypes)
        float_names = [name for name in self.dtypes if "float" in name]
        copies = []
        for index, tensor in enumerate(tensors):
            name = self.dtypes[index] if has_same_count else next(iter(float_names), "")
            is_widened = tensor.dtype is torch.float32 and name in HALF_NAMES
            dtype = getattr(torch, name) if is_widened else tensor.dtype
            stays_on_host = has_same_count and index in self.host_tensors
            copies.append(tensor.to("cpu" if stays_on_host else device, dtype, copy=True))
        return copies

    @contextmanager
    def apply(self, device: Any) -> Iterator[None]:
        """Compute the block with these flags. Autocast's cache would outlive a CUDA graph's capture, so it is off."""
        torch = sys.modules["torch"]
        outer_flags = read_tf32_flags()
        _write_tf32_flags(self.tf32_flags)
        dtype = None if self.autocast is None else getattr(torch, self.autocast)
        has_autocast = dtype is not None and device.type == "cuda"
        try:
            with torch.autocast(device.type, dtype, enabled=has_autocast, cache_enabled=False):
                yield
        finally:
            _write_tf32_flags(outer_flags)


def name_dtype(dtype: Any) -> str:
    """Return the attribute of `torch` that holds a dtype."""
    return str(dtype).removeprefix("torch.")


def has_gpu_weights(module: Any) -> bool:
    """Return whether the first of a module's weights is on a GPU."""
    weight = next(module.parameters(), None)
    return weight is not None and bool(weight.is_cuda)


def read_tf32_flags() -> tuple[bool, bool]:
    """Return whether TF32 is allowed in matrix products, and in cuDNN."""
    backends = sys.modules["torch"].backends
    return _allows_tf32(backends.cuda.matmul), _allows_tf32(backends.cudnn)


def _allows_tf32(backend: Any) -> bool:
    try:
        return bool(backend.allow_tf32)
    except RuntimeError:  # the user has set it through the interface of torch 2.9
        return bool(getattr(backend, "conv", backend).fp32_precision == "tf32")


def _write_tf32_flags(flags: tuple[bool, bool]) -> None:
    """An equal flag stays untouched, because torch rejects a mix of its old and its new interface."""
    backends = sys.modules["torch"].backends
    for backend, flag in zip((backends.cuda.matmul, backends.cudnn), flags, strict=True):
        if _allows_tf32(backend) != flag:
            backend.allow_tf32 = flag
