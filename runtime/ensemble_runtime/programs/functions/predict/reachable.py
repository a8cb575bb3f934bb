"""Finds the mutable objects that a call of a model may read: its attributes, and what its own code names. Pure."""

from __future__ import annotations

import gc
import sys
from array import array
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np

from ensemble_runtime.programs.functions.predict.methods import ROUTED_METHODS, get_own_attribute
from ensemble_runtime.programs.functions.predict.native_state import KERAS_PACKAGES

# fmt: off
_OPAQUE_PACKAGES = frozenset((
    "_thread", "concurrent", "ensemble_runtime", "ensemblectl", "jax", "jaxlib", "logging", "multiprocessing", "pandas",
    "pathlib", "queue", "tensorflow", "threading", "weakref",
))
"""Their objects change without any effect on an output, so only their identity counts."""
_LIBRARIES = _OPAQUE_PACKAGES | KERAS_PACKAGES | sys.stdlib_module_names | {
    "catboost", "lightgbm", "numpy", "scipy", "sklearn", "timm", "torch", "torchvision", "transformers", "xgboost",
}
"""The globals of their code are no settings of a model. Any other package may be the user's."""
# fmt: on
_ENTRY_METHODS = (*ROUTED_METHODS, "call", "transform")
"""Libraries call these methods of the user's classes."""
_SCALAR_TYPES = frozenset((bool, bytes, complex, float, int, str, type(None)))


class Reachable:
    """The result of one walk from a model."""

    def __init__(self, model: Any) -> None:
        self.containers: list[Any] = []
        """Dictionaries, lists, sets, cells and objects with slots."""
        self.buffers: list[Any] = []
        """Byte arrays and arrays of the standard library, which a view would keep from growing."""
        self.tables: list[Any] = []
        """The DataFrames and Series of pandas. Their columns are among the `arrays`."""
        self.elements: list[Any] = []
        """Those of the arrays of objects, whose bytes are their addresses."""
        self.variables: dict[tuple[int, str], Any] = {}
        """The namespace of each global or class attribute, by its `id` and the variable's name."""
        self.arrays: list[np.ndarray[Any, Any]] = []
        self.tensors: list[Any] = []
        self.modules: list[Any] = []
        """Those of torch."""
        self.instances: list[Any] = []
        """The objects with attributes, and the layers and variables of Keras."""
        self.names = set(_ENTRY_METHODS)
        """The attributes and globals that the user's code names."""
        self._namespaces: list[Any] = []
        self._torch: Any = sys.modules.get("torch")
        self._visited: dict[int, Any] = {}

        pending = [model]
        while pending:  # further code may name further attributes of the classes that were visited before
            self._walk(pending)
            pending = list(self._add_named_variables())

    def _walk(self, pending: list[Any]) -> None:
        while pending:
            value = pending.pop()
            if type(value) not in _SCALAR_TYPES and id(value) not in self._visited:
                self._visited[id(value)] = value
                pending += self._visit(get_own_attribute(value))

    def _add_named_variables(self) -> Iterator[Any]:
        for namespace in self._namespaces:
            for name in self.names.intersection(namespace):
                if (id(namespace), name) not in self.variables:
                    yield self._add_variable(namespace, name)

    def _add_variable(self, namespace: Any, name: str) -> Any:
        self.variables[id(namespace), name] = namespace
        return namespace[name]

    def _visit(self, value: Any) -> Iterable[Any]:
        """Record one object, and return those that it refers to."""
        if isinstance(value, FunctionType):
            return self._visit_function(value)
        if isinstance(value, MethodType):
            return value.__self__, value.__func__
        if isinstance(value, partial):
            return value.func, value.args, value.keywords
        if isinstance(value, property):
            return [value.fget]
        if isinstance(value, staticmethod | classmethod):
            return [value.__func__]
        if isinstance(value, type | ModuleType):
            return self._visit_namespace(value)
        if isinstance(value, np.ndarray):
            return self._visit_array(value)
        if self._torch is not None and isinstance(value, self._torch.Tensor):
            self.tensors.append(value)
            return ()
        if isinstance(value, dict | list | tuple | set | deque):
            return self._visit_container(value)
        return self._visit_object(value)

    def _visit_function(self, function: FunctionType) -> Iterator[Any]:
        yield getattr(function, "__wrapped__", None)  # the user's function within a decorator of a library
        if _get_package(function.__globals__.get("__name__")) in _LIBRARIES:
            return
        names = set(list_code_names(function.__code__))
        self.names |= names
        for name in names.intersection(function.__globals__):
            yield self._add_variable(function.__globals__, name)
        yield function.__defaults__
        for cell in function.__closure__ or ():
            self.containers.append(cell)
            try:
                yield cell.cell_contents
            except ValueError:  # the cell is empty
                continue

    def _visit_namespace(self, owner: type | ModuleType) -> Iterable[Any]:
        name = owner.__module__ if isinstance(owner, type) else vars(owner).get("__name__")
        if _get_package(name) in _LIBRARIES:
            return ()
        self._namespaces.append(vars(owner))
        return owner.__bases__ if isinstance(owner, type) else ()

    def _visit_array(self, values: np.ndarray[Any, Any]) -> Iterable[Any]:
        self.arrays.append(values)
        elements: list[Any] = np.asarray(values).ravel().tolist() if values.dtype.hasobject else []
        self.elements += elements
        return elements

    def _visit_table(self, table: Any) -> Iterator[Any]:
        self.tables.append(table)
        for block in table._mgr.blocks:
            yield block.values
            if not isinstance(block.values, np.ndarray):  # such as categories, dates or nullable integers
                yield from (getattr(block.values, name, None) for name in ("_ndarray", "_data", "_mask"))

    def _visit_container(self, container: Any) -> Iterable[Any]:
        if not isinstance(container, tuple):
            self.containers.append(container)
        items = dict.values(container) if isinstance(container, dict) else container
        return [*items, type(container), getattr(container, "__dict__", None) or None]

    def _visit_object(self, value: Any) -> Iterable[Any]:
        self.instances.append(value)
        owner = type(value)
        packages = {_get_package(base.__module__) for base in owner.__mro__}
        if packages & KERAS_PACKAGES:
            return self._visit_keras_object(value)
        if isinstance(value, bytearray | array):
            self.buffers.append(value)
            return ()
        if "pandas" in packages and hasattr(value, "_mgr"):
            return self._visit_table(value)
        if _get_package(owner.__module__) in _OPAQUE_PACKAGES:
            return ()
        if self._torch is not None and isinstance(value, self._torch.nn.Module):
            self.modules.append(value)
            if isinstance(value, self._torch.jit.ScriptModule):  # its state is in C++
                return [*value.parameters(), *value.buffers()]
        if getattr(owner, "__slots__", None):
            self.containers.append(value)
            return [*gc.get_referents(value), vars(value) if owner.__dictoffset__ else None]
        return owner, vars(value) if owner.__dictoffset__ else None

    def _visit_keras_object(self, value: Any) -> Iterator[Any]:
        """Keras keeps counters and caches in its layers, so only weights and the user's own attributes count."""
        for variable in getattr(value, "weights", ()):
            self.instances.append(variable)
            yield getattr(variable, "_value", None)
        for layer in getattr(value, "_flatten_layers", list)():
            self.instances.append(layer)
            if _get_package(type(layer).__module__) not in _LIBRARIES:
                self._namespaces.append(vars(layer))
                yield type(layer)


def _get_package(module: object) -> str:
    return str(module).partition(".")[0]


def list_code_names(code: CodeType) -> Iterator[str]:
    """Yield the attributes and globals that some code names, with those of its nested functions."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from list_code_names(constant)
