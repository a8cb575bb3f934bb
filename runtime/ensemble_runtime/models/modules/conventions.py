"""The dtypes, devices and flags with which a program calls a module on its GPU.

A worker sees no GPU, and computes in FP32 where the program has 16 bits. Its calls therefore lack these.

A member's `precision` changes only the convention, and never the module. One loaded program can therefore run in all
precisions, and the program gets outputs in the dtypes and the memory format that it expects.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field

from ensemble_runtime.config import Precision

HALF_NAMES = ("float16", "bfloat16")
_AUTOCAST_NAMES = {Precision.FP16: "float16", Precision.BF16: "bfloat16"}
_TF32_FLAGS = {Precision.FP32_STRICT: (False, False), Precision.TF32: (True, True)}
_IMAGE_AXES = 4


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
    adds_autocast: bool = Field(False, exclude=True)
    """Whether `autocast` comes from the member's `precision`, and not from the program."""
    adds_channels_last: bool = Field(False, exclude=True)
    """Whether images get the memory format in which cuDNN's 16-bit convolutions need no transposition."""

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

    def with_precision(self, precision: Precision, module: Any) -> Self:
        """Return the convention for a member's `precision`. FP32 is the program's own, and its 16 bits always stay."""
        if precision in _TF32_FLAGS:
            return self.model_copy(update={"tf32_flags": _TF32_FLAGS[precision]})
        if precision not in _AUTOCAST_NAMES:
            return self
        torch = sys.modules["torch"]
        has_convolutions = any(isinstance(part, torch.nn.Conv2d) for part in module.modules())
        changes: dict[str, object] = {"adds_channels_last": has_convolutions}
        if self.find_half_precision(module) is None:
            changes |= {"autocast": _AUTOCAST_NAMES[precision], "adds_autocast": True}
        return self.model_copy(update=changes)

    def find_half_precision(self, module: Any) -> Precision | None:
        """Return the 16 bits in which a module computes, through autocast or its weights, or None."""
        names = {self.autocast} if self.autocast else {name_dtype(weight.dtype) for weight in module.parameters()}
        return next((precision for precision, name in _AUTOCAST_NAMES.items() if name in names), None)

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
            is_reordered = self.adds_channels_last and tensor.ndim == _IMAGE_AXES
            memory_format = torch.channels_last if is_reordered else torch.preserve_format
            copies.append(tensor.to("cpu" if stays_on_host else device, dtype, copy=True, memory_format=memory_format))
        return copies

    def restore_output(self, tensor: Any) -> Any:
        """Return an output as the program expects it. NumPy has no BF16, and `view` rejects channels last."""
        if self.adds_autocast and name_dtype(tensor.dtype) == self.autocast:
            tensor = tensor.float()
        return tensor.contiguous() if self.adds_channels_last else tensor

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
