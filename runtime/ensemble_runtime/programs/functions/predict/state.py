"""Detects that a model is no longer the one from which its member was built.

The check runs before each call of a member, so it compares flat lists in C. It covers every attribute, item and
variable that `reachable` finds, and all bytes of the arrays and tensors (`weights`). It cannot see into a compiled
library, so it watches the methods that could change a model there (`native_state`).
"""

from __future__ import annotations

import ctypes
import gc
import sys
from collections.abc import Collection, Iterator, Sequence
from copy import copy
from functools import cache, partial
from itertools import chain, filterfalse
from operator import attrgetter, getitem, is_
from types import FunctionType
from typing import Any

import numpy as np

from ensemble_runtime.programs.functions.predict.methods import get_own_attribute
from ensemble_runtime.programs.functions.predict.native_state import NativeState
from ensemble_runtime.programs.functions.predict.reachable import Reachable, list_code_names
from ensemble_runtime.programs.functions.predict.weights import MAX_COMPARED_BYTES, Weights

_TRAINING = "training"
_IGNORED = object()
_ITEM_BYTES = 64
"""An item of a container takes about as long to compare as this much of an array."""
_HAS_DICT_VERSIONS = sys.implementation.name == "cpython" and sys.version_info < (3, 13)
"""Whether each write to a dictionary changes the word after its length; see PEP 509."""
_VERSION_OFFSET = object.__basicsize__ + ctypes.sizeof(ctypes.c_ssize_t)

_is_training = attrgetter(_TRAINING)


class ModelState:
    """A snapshot of a model as it is now, but in eval mode, in which members are built."""

    def __init__(self, model: Any, *, patches_torch: bool = True, is_reloaded: bool = False) -> None:
        """See `Weights` for the options. `save` patches no library, because it runs in the user's process."""
        self.model = model
        self._copy_weights = partial(Weights, patches_torch=patches_torch, is_reloaded=is_reloaded)
        self._has_run = False
        reachable = Reachable(model)
        self._native = NativeState(reachable.instances if patches_torch else ())
        """No later snapshot replaces it, because such a change is never the filling of a cache."""
        self._take_snapshot(reachable)

    def _take_snapshot(self, reachable: Reachable) -> None:
        self._elements = reachable.elements
        dicts = list(filter(_has_version, reachable.containers))
        others = list(filterfalse(_has_version, reachable.containers))
        self._dict_items = _Items(dicts, reachable.modules)
        self._other_items = _Items(others, reachable.modules)
        self._dict_versions = _DictVersions(dicts)
        self._namespaces = list(reachable.variables.values())
        self._names = [name for _, name in reachable.variables]
        self._variables = self._read_variables()
        self._buffers = reachable.buffers
        self._buffer_copies = list(map(copy, self._buffers))
        self._tables = reachable.tables
        self._table_parts = self._read_table_parts()
        self._modes = _list_modules_with_mode(reachable)
        """The modules that must be in eval mode. The flag of any other has no effect."""
        self._weights = self._copy_weights(reachable.arrays, _list_weights(reachable))

    @property
    def compared_bytes(self) -> int:
        """The cost of a check."""
        return self._weights.compared_bytes + _ITEM_BYTES * self._other_items.count + sum(map(len, self._buffers))

    @property
    def is_too_large(self) -> bool:
        """Whether a check would take so long that the model always counts as changed."""
        return self._weights.compared_bytes > MAX_COMPARED_BYTES

    def is_in_eval_mode(self) -> bool:
        """Return whether no module whose code reads the training flag has it set."""
        return not any(map(_is_training, self._modes))

    def is_unchanged(self) -> bool:
        """Return whether a member that was built from the snapshot still stands for the model."""
        try:
            has_same_settings = self.is_in_eval_mode() and self._has_same_values()
            return has_same_settings and self._weights.is_unchanged() and self._native.is_unchanged()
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
            self._take_snapshot(Reachable(self.model))
        return not is_first_call

    def _has_same_values(self) -> bool:
        versions = self._dict_versions.read()
        if versions != self._dict_versions.checked:
            if not self._dict_items.are_unchanged():
                return False
            self._dict_versions.checked = versions
        if self._tables and not _are_identical(self._read_table_parts(), self._table_parts):
            return False
        has_same_variables = not self._names or self._read_variables() == self._variables
        return has_same_variables and self._buffers == self._buffer_copies and self._other_items.are_unchanged()

    def _read_variables(self) -> list[Any]:
        return list(map(get_own_attribute, map(getitem, self._namespaces, self._names)))

    def _read_table_parts(self) -> list[Any]:
        """Return the labels and the columns of the tables, which pandas may replace instead of writing to them."""
        parts = []
        for table in self._tables:
            parts += table.axes
            parts += [block.values for block in table._mgr.blocks]
        return parts


class _Items:
    """A snapshot of what some containers hold."""

    def __init__(self, containers: Sequence[Any], modules: Collection[Any]) -> None:
        """The training flags and the derived weights of the torch `modules` do not count."""
        self._containers = containers
        self._dicts = [container for container in containers if isinstance(container, dict)]
        self._keys = self._read_keys()
        marked = self._read_with_markers(modules)
        self._ignored = [index for index, value in enumerate(marked) if value is _IGNORED]
        self._values = gc.get_referents(*containers)
        self.count = len(self._values)

    def _read_with_markers(self, modules: Collection[Any]) -> list[Any]:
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

    def _read_keys(self) -> list[Any]:
        """The referents of a dictionary lack its keys if they are all strings."""
        return list(chain.from_iterable(filter(None, self._dicts)))

    def are_unchanged(self) -> bool:
        """Return whether the containers have equal items."""
        values = gc.get_referents(*self._containers)
        if len(values) != self.count:
            return False
        for index in self._ignored:
            values[index] = self._values[index]
        return values == self._values and (not self._dicts or self._read_keys() == self._keys)


class _DictVersions:
    """Shows in one step that none of many dictionaries was written to, such as those of a forest or a vocabulary."""

    def __init__(self, dicts: Sequence[Any]) -> None:
        """The caller keeps the dictionaries alive."""
        addresses = np.array([id(each) + _VERSION_OFFSET for each in dicts], np.intp)
        first = int(addresses.min()) if dicts else 0
        self._positions = (addresses - first) // 8
        words: Any = ctypes.c_uint64 * (int(self._positions.max(initial=-1)) + 1)
        self._memory = np.frombuffer(words.from_address(first), np.uint64) if dicts else np.zeros(0, np.uint64)
        """It spans all of the versions, and only they may be read."""
        self.checked = self.read()
        """The latest versions with which the dictionaries had their original items."""

    def read(self) -> bytes:
        """Return the current versions."""
        return self._memory[self._positions].tobytes() if _HAS_DICT_VERSIONS else b""


def _has_version(container: Any) -> bool:
    return _HAS_DICT_VERSIONS and isinstance(container, dict)


def _are_identical(values: Sequence[Any], others: Sequence[Any]) -> bool:
    return len(values) == len(others) and all(map(is_, values, others))


def _list_modules_with_mode(reachable: Reachable) -> list[Any]:
    if _TRAINING in reachable.names:  # the user's code may read the flag of any module
        return reachable.modules
    return [module for module in reachable.modules if _reads_mode(module.__class__)]


def _list_weights(reachable: Reachable) -> list[Any]:
    derived: set[int] = set()
    for module in reachable.modules:
        derived.update(id(vars(module)[name]) for name in _list_derived(module))
    return [tensor for tensor in reachable.tensors if id(tensor) not in derived]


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
