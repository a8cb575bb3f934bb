"""Undoes what the runs of `save` leave in the user's live objects, which are pickled afterwards.

A counter would otherwise start with the records of the sample. In a GPU notebook, code that fills a cache on its first
call would keep tensors on the CPU, and then fail beside its weights on the GPU.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FunctionType, ModuleType
from typing import Any

import numpy as np

from ensemblectl.saving.packing.user_code import is_user_module, list_names
from ensemblectl.saving.reading.containers import register_container
from ensemblectl.saving.reading.definition import Definition
from ensemblectl.saving.running.ledger import RunLedger
from ensemblectl.saving.running.state_walk import CACHED_FUNCTION, StateWalk, has_user_code, is_user_class

_ABSENT = object()
_MAX_COPIED_BYTES = 2**26
"""The limit applies to all arrays together."""


@contextmanager
def preserve_user_state(definition: Definition) -> Iterator[None]:
    """Restore the variables, attributes and containers that the user's code reaches, if it has used a GPU."""
    models = [model for model in definition.models if model.mode is not None]
    if definition.functions_mode is None and not models:
        yield
        return
    from ensemblectl.saving.reading.cpu_calls import CallsInMode  # it imports torch

    roots = [function.__wrapped__ for function in list_functions(definition) if isinstance(function, CallsInMode)]
    snapshot = _Snapshot(StateWalk(_may_cache_tensors), [*roots, *(model.original for model in models)])
    try:
        yield
    finally:
        has_moved_functions = definition.functions_mode is not None and definition.functions_mode.has_changed_calls
        if has_moved_functions or any(model.needed_mode for model in models):
            snapshot.restore()


@contextmanager
def preserve_changing_state(definition: Definition, ledger: RunLedger) -> Iterator[None]:
    """Restore what live functions reach, if the block finds that they have state. A project is imported again."""
    roots = list_functions(definition) if definition.project is None else ()
    snapshot = _Snapshot(StateWalk(), roots, array_bytes=_MAX_COPIED_BYTES)
    try:
        yield
    finally:
        if ledger.state is not None:
            snapshot.restore()


def list_functions(definition: Definition) -> list[Any]:
    """Return the user's functions, each within the adapters of `save`."""
    return [definition.combine, *(each.function for each in definition.functions)]


class _Snapshot:
    """Holds shallow copies, so it needs no memory for weights."""

    def __init__(self, walk: StateWalk, roots: Iterable[Any], array_bytes: int = 0) -> None:
        self._restorations = ExitStack()
        self._array_bytes = array_bytes
        for _, value in walk.walk(roots):
            with suppress(Exception):  # a proxy's own methods may raise anything
                self._record_content(value)
                if walk.has_own_attributes(value):
                    register_container(self._restorations, vars(value))

    def restore(self) -> None:
        self._restorations.close()

    def _record_content(self, value: Any) -> None:
        register = self._restorations.callback
        register_container(self._restorations, value)
        if isinstance(value, FunctionType) and has_user_code(value):
            self._record_function(value)
        elif isinstance(value, CACHED_FUNCTION):
            register(_clear_if_filled, value, value.cache_info().misses)
        elif isinstance(value, type) and is_user_class(value):
            for name, attribute in vars(value).items():
                register(_restore_class_attribute, value, name, attribute)
        elif isinstance(value, ModuleType) and is_user_module(value):
            for name, variable in vars(value).items():
                register(_restore_global, vars(value), name, variable)
        elif type(value) is random.Random:
            register(value.setstate, value.getstate())
        elif isinstance(value, np.random.Generator):
            register(setattr, value.bit_generator, "state", value.bit_generator.state)
        elif type(value) is np.ndarray and value.flags.writeable and value.nbytes <= self._array_bytes:
            self._array_bytes -= value.nbytes
            register(_restore_array, value, value.copy())

    def _record_function(self, function: FunctionType) -> None:
        for name in list_names(function):
            value = function.__globals__.get(name, _ABSENT)
            self._restorations.callback(_restore_global, function.__globals__, name, value)
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # a cell may be empty
                self._restorations.callback(setattr, cell, "cell_contents", cell.cell_contents)


def _restore_array(values: np.ndarray[Any, Any], earlier: np.ndarray[Any, Any]) -> None:
    if values.flags.writeable and values.shape == earlier.shape:
        values[...] = earlier


def _may_cache_tensors(value: object) -> bool:
    """Return whether an object is a torch module, or a wrapper around one, such as a pipeline."""
    parts = [value, *getattr(value, "__dict__", {}).values()]
    return any(isinstance(part, sys.modules["torch"].nn.Module) for part in parts)


def _clear_if_filled(function: Any, misses: int) -> None:
    if function.cache_info().misses != misses:
        function.cache_clear()


def _restore_global(namespace: dict[str, Any], name: str, value: Any) -> None:
    if value is _ABSENT:
        namespace.pop(name, None)
    else:
        namespace[name] = value


def _restore_class_attribute(owner: type, name: str, value: Any) -> None:
    if vars(owner).get(name) is not value:
        setattr(owner, name, value)
