"""Runs torch code on another device than the one that it was written for.

Code from a GPU names that device, as in `.cuda()` and `.to(self.device)`, so such arguments are replaced. Code from a
CPU names none, and on a GPU its new tensors meet weights on another device, so an operator that rejects this is
repeated with its tensors in one place. Neither changes a value, except by rounding.
"""

from __future__ import annotations

import re
import sys
import warnings
from collections.abc import Callable, Iterator
from types import FrameType
from typing import IO, Any

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from ensemble_runtime.models.devices.torch_patches import PatchingMode

HALF_DTYPES = (torch.float16, torch.bfloat16)
GPU_TYPES = ("cuda", "mps", "xpu")
_GPU_NAME = re.compile(rf"({'|'.join(GPU_TYPES)})(:\d+)?")
_HOST_ARGUMENTS = {"numpy": 0, "__array__": 0, "_pack_padded_sequence": 1}
"""By operator, the position of the argument that must be on the CPU."""
_IN_PLACE = re.compile(r".*[^_]_|__setitem__|__i(add|sub|mul|truediv|floordiv|mod|pow|and|or|xor)__")
_REINTERPRETING = ("from_file", "frombuffer", "view")
_DESERIALIZERS = ("torch._utils", "torch.serialization", "torch.storage")
_CONTAINER_DEPTH = 3
"""A module may keep tensors in a list or a dictionary, which may be nested, or even hold itself."""

Operator = Callable[..., Any]


class PlacementMode(PatchingMode):
    """Applies a `Placement` to each operator that this thread calls."""

    def __init__(self, device: str, *, widens_halves: bool) -> None:
        super().__init__(device)
        self.widens_halves = widens_halves
        self.seen_gpu: Any = None
        """The GPU that the code has named, if any."""
        self.has_seen_halves = False

    def __torch_function__(self, operator: Operator, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(operator, "__name__", "")
        kwargs = self._replace_keywords(kwargs or {}, reads_bytes=_reads_bytes(name, sys._getframe(1)))
        if kwargs.get("pin_memory") and self.device.type == "cpu":  # it needs a driver
            kwargs["pin_memory"] = False
        if name in ("to", "type"):
            args = [self._replace(value, is_device=name == "to") for value in args]
        elif name == "device" and len(args) == 1 and _is_loading_library(sys._getframe(1)):
            args = [self._replace(args[0], is_device=True)]
        elif name in _HOST_ARGUMENTS and self.device.type != "cpu":
            args = list(args)
            args[_HOST_ARGUMENTS[name]] = args[_HOST_ARGUMENTS[name]].cpu()

        converted = self._convert(name, args)
        if converted is not None:
            return converted
        try:
            return operator(*args, **kwargs)
        except RuntimeError as error:
            gathered = self._gather(name, args, kwargs, error)
            if gathered is None:
                raise
        args, kwargs = gathered
        return operator(*args, **kwargs)

    def allows_cpu_autocast(self, dtype: Any) -> bool:
        """See `PatchingMode.allows_cpu_autocast`."""
        self.has_seen_halves |= self.widens_halves
        return not self.widens_halves

    def _replace_keywords(self, kwargs: dict[str, Any], *, reads_bytes: bool) -> dict[str, Any]:
        replaced = {key: self._replace(value, is_device=key == "device") for key, value in kwargs.items()}
        if reads_bytes and "dtype" in kwargs:
            replaced["dtype"] = kwargs["dtype"]
        return replaced

    def _replace(self, value: Any, *, is_device: bool) -> Any:
        """Return what an argument stands for."""
        if is_device and _is_gpu(value):
            self.seen_gpu = value
            return self.device
        if self.widens_halves and isinstance(value, torch.dtype) and value in HALF_DTYPES:
            self.has_seen_halves = True
            return torch.float32
        return value

    def _convert(self, name: str, args: Any) -> Any:
        """Return the result of a method that implies a GPU or 16 bits, and None for any other operator."""
        if name == "cuda":
            return args[0].to(self._replace(name, is_device=True))
        if name in ("half", "bfloat16"):
            return args[0].to(self._replace(getattr(torch, name), is_device=False))
        if name == "pin_memory":  # it needs a driver
            return args[0].clone()
        if name == "type" and getattr(args[-1], "__module__", None) == "torch.cuda":  # as `torch.cuda.FloatTensor`
            return self._convert("cuda", args).to(self._replace(args[-1].dtype, is_device=False))
        return None

    def _gather(self, name: str, args: Any, kwargs: Any, error: RuntimeError) -> tuple[Any, Any] | None:
        """Return the arguments of a failed operator on one device, or None if that would change nothing."""
        tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        if not tensors or isinstance(error, torch.OutOfMemoryError):
            return None
        is_in_place = _IN_PLACE.fullmatch(name) or kwargs.get("inplace")
        written = tensors[:1] if is_in_place else tree_leaves(kwargs.get("out"))
        written = [tensor for tensor in written if tensor is not None]
        if written:
            device = written[0].device
        elif isinstance(error, NotImplementedError):  # such as a quantized layer, which has no kernel for a GPU
            device = torch.device("cpu")
        else:
            device = self.device

        moved = {id(tensor): self.place(tensor, device) for tensor in tensors}
        moved |= {id(tensor): tensor for tensor in written}
        if all(moved[id(tensor)] is tensor for tensor in tensors):
            return None
        args, kwargs = tree_map_only(torch.Tensor, lambda tensor: moved[id(tensor)], (args, kwargs))
        return args, kwargs

    def place(self, tensor: Any, device: Any) -> Any:
        """Return a tensor on a device, in the dtype that its own stands for."""
        return tensor.to(device, self._replace(tensor.dtype, is_device=False))


def _reads_bytes(name: str, caller: FrameType) -> bool:
    """Return whether a call's dtype describes stored bytes, such as those of a checkpoint in 16 bits."""
    return name in _REINTERPRETING or caller.f_globals.get("__name__") in _DESERIALIZERS


def _is_loading_library(caller: FrameType) -> bool:
    """These libraries query the GPU of a `device_map` to choose kernels. The user's devices stay as written."""
    package = str(caller.f_globals.get("__name__")).partition(".")[0]
    return package in ("accelerate", "transformers")


def _is_gpu(device: object) -> bool:
    is_index = type(device) is int
    return is_index or (isinstance(device, str | torch.device) and _GPU_NAME.fullmatch(str(device)) is not None)


def load_storage(file: IO[bytes], device: str, *, widens_halves: bool) -> Any:
    """Load the values of a pickled tensor."""

    def restore(storage: Any, location: str) -> Any:
        return torch.serialization.default_restore_location(storage, device) if _is_gpu(location) else storage

    storage = torch.load(file, map_location=restore, weights_only=False)
    if widens_halves and storage.dtype in HALF_DTYPES:
        with warnings.catch_warnings(action="ignore"):  # torch pickles a class that it has deprecated
            return storage.float()
    return storage


def list_tensors(module: Any) -> list[Any]:
    """Return a module's parameters and buffers, and the tensors in its other attributes, which `to` leaves behind."""
    tensors = [*module.parameters(), *module.buffers()]
    for part in module.modules():
        tensors += _find_tensors(vars(part), _CONTAINER_DEPTH)
    return list({id(tensor): tensor for tensor in tensors}.values())


def _find_tensors(value: Any, depth: int) -> Iterator[Any]:
    if isinstance(value, torch.Tensor):
        yield value
    elif depth and isinstance(value, dict | list | tuple):
        for child in value.values() if isinstance(value, dict) else value:
            yield from _find_tensors(child, depth - 1)


def move_module(module: Any, device: Any) -> None:
    """Move all tensors of a module to a device."""
    module.to(device)
    for tensor in list_tensors(module):
        if tensor.is_cpu and not tensor.is_quantized:
            tensor.data = tensor.data.to(device)


def unwrap_module(module: Any) -> Any:
    """Return the module within `torch.compile` and DataParallel."""
    parallel_wrappers = (torch.nn.DataParallel, torch.nn.parallel.DistributedDataParallel)
    while isinstance(module, parallel_wrappers) or hasattr(module, "_orig_mod"):
        module = module._orig_mod if hasattr(module, "_orig_mod") else module.module
    return module
