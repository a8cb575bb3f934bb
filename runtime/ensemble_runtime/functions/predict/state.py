"""Detects that a model is no longer the one from which its member was built.

The check runs before each call of a member, so it compares flat lists in C. It covers every attribute and variable
that `reachable` finds, the version and the address of each tensor, and the first bytes of each tensor and array. It
cannot see into a compiled library, for which only the sampled calls on both methods remain.
"""

from __future__ import annotations

import ctypes
import gc
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from functools import cache
from operator import attrgetter, getitem, methodcaller
from types import FunctionType
from typing import Any

import numpy as np

from ensemble_runtime.functions.predict.methods import get_own_attribute
from ensemble_runtime.functions.predict.reachable import Reachable, list_code_names

_COMPARED_BYTES = 256
"""A write through `tensor.data` or to NumPy changes no version, but nearly always these first bytes of the array."""
_TRAINING = "training"
_IGNORED = object()

_get_version = attrgetter("_version")
_get_address = methodcaller("data_ptr")


class ModelState:
    """A snapshot of a model as it is now, but in eval mode, in which members are built."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self._has_run = False
        self._take_snapshot()

    def _take_snapshot(self) -> None:
        reachable = Reachable(self._model)
        self._containers = reachable.containers
        self._large_containers = reachable.large_containers
        self._lengths = list(map(len, self._large_containers))
        self._namespaces = list(reachable.variables.values())
        self._names = [name for _, name in reachable.variables]
        self._variables = self._read_variables()

        self._modes = _list_modules_with_mode(reachable)
        """The modules that must be in eval mode. The flag of any other has no effect."""
        self._values = self._read_values_with_markers(reachable.modules)
        self._ignored = [index for index, value in enumerate(self._values) if value is _IGNORED]
        self._values = gc.get_referents(*self._containers)

        with _bypass_torch_modes(reachable.tensors):
            self._tensors = _list_weights(reachable)
            self._versions = self._read_versions()
            self._storages = [tensor.untyped_storage() for tensor in self._tensors]
            """They keep the addresses of `_views` valid, and unique."""
            self._views = [*map(_view_tensor, self._tensors), *map(_view_array, reachable.arrays)]
        self._bytes = b"".join(self._views)

    def _read_values_with_markers(self, modules: list[Any]) -> list[Any]:
        """Return the values with a marker in each position that does not count."""
        marked = []
        for module in modules:
            attributes = vars(module)
            for name in attributes.keys() & {_TRAINING, *_list_derived(module)}:
                marked.append((attributes, name, attributes[name]))
        for attributes, name, _ in marked:
            attributes[name] = _IGNORED
        try:
            return gc.get_referents(*self._containers)
        finally:
            for attributes, name, value in marked:
                attributes[name] = value

    def is_in_eval_mode(self) -> bool:
        """Return whether no module whose code reads the training flag has it set."""
        return not any(map(attrgetter(_TRAINING), self._modes))

    def is_unchanged(self) -> bool:
        """Return whether a member that was built from the snapshot still stands for the model."""
        try:
            return self.is_in_eval_mode() and self._has_same_values() and self._has_same_weights()
        except Exception:  # a new value is compared with `==`, which arrays reject, and which may run any code
            return False

    def has_kept_state(self) -> bool:
        """Return whether the own method, which has just run on the unchanged model, leaves state behind.

        The first call may only have filled a cache, so what it changes becomes a part of the snapshot.
        """
        is_first_call = not self._has_run
        self._has_run = True
        if self.is_unchanged():
            return False
        if is_first_call:
            self._take_snapshot()
        return not is_first_call

    def _has_same_values(self) -> bool:
        values = gc.get_referents(*self._containers)
        if len(values) != len(self._values):
            return False
        for index in self._ignored:
            values[index] = self._values[index]
        has_same_lengths = list(map(len, self._large_containers)) == self._lengths
        return values == self._values and has_same_lengths and self._read_variables() == self._variables

    def _has_same_weights(self) -> bool:
        with _bypass_torch_modes(self._tensors):
            has_same_versions = self._read_versions() == self._versions
        # A view must not be read once its tensor has another address.
        return has_same_versions and b"".join(self._views) == self._bytes

    def _read_variables(self) -> list[Any]:
        return list(map(get_own_attribute, map(getitem, self._namespaces, self._names)))

    def _read_versions(self) -> list[int]:
        return [*map(_get_version, self._tensors), *map(_get_address, self._tensors)]


def _list_modules_with_mode(reachable: Reachable) -> list[Any]:
    if _TRAINING in reachable.names:  # the user's code may read the flag of any module
        return reachable.modules
    return [module for module in reachable.modules if _reads_mode(module.__class__)]


def _list_weights(reachable: Reachable) -> list[Any]:
    derived: set[int] = set()
    for module in reachable.modules:
        derived.update(id(vars(module)[name]) for name in _list_derived(module))
    tensors = filter(_is_plain, reachable.tensors)
    return [tensor for tensor in tensors if id(tensor) not in derived]


@cache
def _reads_mode(module_class: type) -> bool:
    """Return whether the code of a torch module's class names the training flag. TorchScript hides its code."""
    torch = sys.modules["torch"]
    if issubclass(module_class, torch.jit.ScriptModule):
        return True
    bases = [base for base in module_class.__mro__ if base is not torch.nn.Module]
    return any(_TRAINING in _list_method_names(base) for base in bases)


def _list_method_names(owner: type) -> Iterator[str]:
    for attribute in map(get_own_attribute, list(vars(owner).values())):
        while isinstance(attribute, FunctionType):
            yield from list_code_names(attribute.__code__)
            attribute = getattr(attribute, "__wrapped__", None)


def _list_derived(module: Any) -> list[str]:
    """Return the attributes that `weight_norm` and `spectral_norm` compute again from the weights in each call."""
    hooks = vars(module).get("_forward_pre_hooks", {}).values()
    return [hook.name for hook in hooks if hasattr(hook, "compute_weight")]


def _bypass_torch_modes(tensors: list[Any]) -> Any:
    """A `Placement` would otherwise be called for each attribute of each tensor."""
    return sys.modules["torch"]._C.DisableTorchFunction() if tensors else nullcontext()


def _is_plain(tensor: Any) -> bool:
    return str(tensor.layout) == "torch.strided" and not tensor.is_inference() and not tensor.is_nested


def _view_tensor(tensor: Any) -> Any:
    """Return a buffer with the first bytes of a tensor. A NumPy view would forbid resizing it."""
    is_readable = tensor.is_cpu and tensor.is_contiguous() and tensor.data_ptr()
    if not is_readable:
        return b""
    size = min(_COMPARED_BYTES, tensor.numel() * tensor.element_size())
    return (ctypes.c_char * size).from_address(tensor.data_ptr())


def _view_array(values: np.ndarray[Any, Any]) -> Any:
    if not values.flags.forc or not values.size:
        return b""
    return np.asarray(values).ravel("K").view(np.uint8)[:_COMPARED_BYTES].data
