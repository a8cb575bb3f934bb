"""Finds the objects in which the user's code can keep state between records.

The walk follows the variables that the user's functions name, the user's modules, classes and instances, and Python's
containers. The attributes of a library's objects are its own matter, such as the count of calls in a pipeline of
Hugging Face. The walk only follows what they wrap.
"""

from __future__ import annotations

import copyreg
import functools
import gc
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from datetime import date, timedelta
from itertools import islice
from numbers import Number
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from ensemblectl.saving.packing.user_code import is_user_module, list_imports, list_names

CACHED_FUNCTION: Any = type(functools.cache(len))
CONTAINERS = (dict, list, set, frozenset, tuple, deque)
_SCALARS = (str, int, float, type(None), bytes, date, timedelta, Number)
_NAMESPACES = (SimpleNamespace, threading.local)
_MAX_OBJECTS = 200_000
"""The walk is breadth-first, so what it omits lies deep within tables."""
_MAX_ITEMS = 100_000


class Variable(NamedTuple):
    """An object, with the name of the nearest variable or attribute that leads to it."""

    name: str
    value: Any


def is_scalar(value: object) -> bool:
    """Return whether a value is immutable, and refers to no other."""
    # Types are tested with `type`, because `isinstance` runs the code of proxies.
    return issubclass(type(value), _SCALARS)


def is_user_class(owner: type) -> bool:
    """Return whether the user's code defines a class."""
    return is_user_module(sys.modules.get(owner.__module__))


def list_items(container: Any) -> list[Any]:
    """Return the items of a container, or the newest ones of a large one. Those of a dictionary are pairs."""
    items = dict.items(container) if issubclass(type(container), dict) else container
    return list(islice(items, max(0, len(items) - _MAX_ITEMS), None))


class StateWalk:
    """Visits each object once."""

    def __init__(self, is_open: Callable[[Any], bool] = lambda _: False) -> None:
        """`is_open` selects the objects of libraries whose attributes count too."""
        self._is_open = is_open
        self._is_user_class: Callable[[type], bool] = functools.cache(is_user_class)

    def walk(self, roots: Iterable[Any]) -> Iterator[Variable]:
        """Yield these objects, and all that they lead to. A scalar is yielded only if a variable holds it."""
        visited: dict[int, Any] = {}
        pending = deque(Variable("", root) for root in roots)
        while pending:
            variable = pending.popleft()
            if is_scalar(variable.value):
                yield variable
            elif id(variable.value) not in visited and len(visited) < _MAX_OBJECTS:
                visited[id(variable.value)] = variable.value
                yield variable
                with suppress(Exception):  # a proxy's own methods may raise anything
                    pending += self._visit(variable)

    def has_own_attributes(self, value: Any) -> bool:
        """Return whether the attributes of an object count as state."""
        return issubclass(type(value), _NAMESPACES) or self._is_user_class(type(value)) or self._is_open(value)

    def _visit(self, variable: Variable) -> Iterator[Variable]:
        name, value = variable
        owner = type(value)
        yield from (Variable(name, part) for part in _list_parts(value) if not is_scalar(part))
        if owner is FunctionType:
            yield from _list_function_variables(value)
        elif issubclass(owner, ModuleType):
            yield from _list_variables(vars(value) if is_user_module(value) else {})
        elif issubclass(owner, type):
            yield from self._visit_class(value)
        elif self.has_own_attributes(value):
            yield Variable(name, owner)
            yield from _list_variables(_read_attributes(value))
        else:
            yield from (Variable(name, part) for part in _list_wrapped(value))

    def _visit_class(self, owner: type) -> Iterator[Variable]:
        if self._is_user_class(owner):
            yield from (Variable(owner.__name__, base) for base in owner.__bases__)
            yield from _list_variables(vars(owner))


def _list_parts(value: Any) -> Iterable[Any]:
    """Return what a container or a callable holds beside its attributes."""
    owner = type(value)
    if issubclass(owner, dict):
        return [item for _, item in list_items(value)]
    if issubclass(owner, CONTAINERS):
        return list_items(value)
    if owner is FunctionType:
        return value.__defaults__, value.__kwdefaults__, vars(value)
    if owner is MethodType:
        return value.__self__, value.__func__
    if owner in (BuiltinMethodType, MethodWrapperType):
        return [value.__self__]
    if issubclass(owner, functools.partial):
        return value.func, value.args, value.keywords
    if owner is CACHED_FUNCTION:  # a cached getter may return an object with state
        return [part for part in gc.get_referents(value) if not _is_cache_table(value, part)]
    return [value.__func__] if issubclass(owner, staticmethod | classmethod) else ()


def _is_cache_table(function: Any, part: Any) -> bool:
    """The table of a bounded cache holds its internal links, which nothing may restore."""
    is_bounded = function.cache_info().maxsize is not None
    if not is_bounded or type(part) is not dict:
        return False
    return all(type(link).__module__ == "functools" for link in part.values())


def _list_wrapped(value: Any) -> list[Any]:
    """Return the functions within a library's object, and the data of a mapping such as a cache of cachetools."""
    parts = _read_attributes(value).values()
    wrapped: list[Any] = list(filter(callable, parts))
    if issubclass(type(value), MutableMapping):
        wrapped += [part for part in parts if type(part) is dict]
    return wrapped


def _read_attributes(value: Any) -> dict[str, Any]:
    attributes = {}
    with suppress(AttributeError):
        attributes.update(value.__dict__)
    for slot in copyreg._slotnames(type(value)):  # type: ignore[attr-defined]
        with suppress(AttributeError):
            attributes[slot] = object.__getattribute__(value, slot)
    return attributes


def _list_variables(namespace: Mapping[str, Any]) -> Iterator[Variable]:
    for name, value in list(namespace.items()):
        if not name.startswith("__") or type(value) is FunctionType:
            yield Variable(name, value)


def has_user_code(function: FunctionType) -> bool:
    """Return whether a function is the user's, and not a library's decorator around it."""
    return is_user_module(sys.modules.get(function.__globals__.get("__name__", "")))


def _list_function_variables(function: FunctionType) -> Iterator[Variable]:
    cells = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # a cell may be empty
            cells[name] = cell.cell_contents
    if not has_user_code(function):
        yield from (Variable(name, value) for name, value in cells.items() if callable(value))
        return
    yield from _list_variables(cells)
    named = sorted(list_names(function).intersection(function.__globals__))
    yield from _list_variables({name: function.__globals__[name] for name in named})
    yield from (Variable(name, sys.modules[name]) for name in list_imports(function) if name in sys.modules)
