"""Undoes what calls on the CPU leave in the objects of a GPU notebook.

Code that fills a cache on its first call would keep tensors on the CPU, and then fail beside its weights on the GPU.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from ensemblectl.saving.packing.user_code import is_user_module, list_names
from ensemblectl.saving.reading.definition import Definition

_CACHED_FUNCTION: Any = type(functools.cache(len))
_ABSENT = object()


@contextmanager
def preserve_user_state(definition: Definition) -> Iterator[None]:
    """Restore the variables, attributes and containers that the user's code reaches, if it has used a GPU."""
    models = [model for model in definition.models if model.mode is not None]
    if definition.functions_mode is None and not models:
        yield
        return
    from ensemblectl.saving.reading.cpu_calls import CallsInMode  # it imports torch

    functions = [definition.combine, *(each.function for each in definition.functions)]
    roots = [function.__wrapped__ for function in functions if isinstance(function, CallsInMode)]
    snapshot = _Snapshot([*roots, *(model.original for model in models)])
    try:
        yield
    finally:
        has_moved_functions = definition.functions_mode is not None and definition.functions_mode.has_changed_calls
        if has_moved_functions or any(model.needed_mode for model in models):
            snapshot.restore()


class _Snapshot:
    """Holds shallow copies, so it needs no memory for weights. Objects of libraries other than torch are opaque."""

    def __init__(self, roots: Iterable[Any]) -> None:
        self._restorations = ExitStack()
        visited = {}
        pending = list(roots)
        while pending:
            value = pending.pop()
            if not isinstance(value, str | int | float) and id(value) not in visited:
                visited[id(value)] = value
                with suppress(Exception):  # a proxy's own methods may raise anything
                    pending += self._visit(value)

    def restore(self) -> None:
        self._restorations.close()

    def _visit(self, value: Any) -> Iterable[Any]:
        """Record the state of one object, and return the objects that it refers to."""
        from ensemblectl.saving.reading.module_state import register_container  # it imports torch

        if isinstance(value, dict | list | set | tuple):
            register_container(self._restorations, value)
            return value.values() if isinstance(value, dict) else value
        if isinstance(value, FunctionType):
            return self._visit_function(value)
        if isinstance(value, MethodType):
            return value.__self__, value.__func__
        if isinstance(value, functools.partial):
            return value.func, value.args, value.keywords
        if isinstance(value, staticmethod | classmethod | _CACHED_FUNCTION):
            if isinstance(value, _CACHED_FUNCTION):
                self._restorations.callback(_clear_if_filled, value, value.cache_info().misses)
            return [value.__wrapped__]
        if isinstance(value, type):
            return self._visit_class(value)
        if isinstance(value, ModuleType):
            return filter(callable, vars(value).values()) if is_user_module(value) else ()
        return (type(value), getattr(value, "__dict__", None)) if _may_cache_tensors(value) else ()

    def _visit_function(self, function: FunctionType) -> Iterator[Any]:
        yield from (vars(function), function.__defaults__, function.__kwdefaults__)
        if not is_user_module(sys.modules.get(function.__globals__.get("__name__", ""))):
            return  # a decorator, such as `torch.no_grad`, has the user's function among its attributes
        for name in list_names(function):
            value = function.__globals__.get(name, _ABSENT)
            self._restorations.callback(_restore_global, function.__globals__, name, value)
            yield value
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # a cell may be empty
                self._restorations.callback(setattr, cell, "cell_contents", cell.cell_contents)
                yield cell.cell_contents

    def _visit_class(self, owner: type) -> Iterator[Any]:
        if not _is_user_class(owner):
            return
        yield from owner.__bases__
        for name, value in vars(owner).items():
            self._restorations.callback(_restore_class_attribute, owner, name, value)
            yield value


def _is_user_class(owner: type) -> bool:
    return is_user_module(sys.modules.get(owner.__module__))


def _may_cache_tensors(value: object) -> bool:
    """Return whether an object is the user's, a torch module, or a wrapper around one, such as a pipeline."""
    parts = [value, *getattr(value, "__dict__", {}).values()]
    has_module = any(isinstance(part, sys.modules["torch"].nn.Module) for part in parts)
    return has_module or isinstance(value, SimpleNamespace) or _is_user_class(type(value))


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
