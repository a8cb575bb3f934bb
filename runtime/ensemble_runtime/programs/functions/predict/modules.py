"""Knows the torch modules of a program that run as they are on a GPU, and passes their calls to one handler.

The handler depends on the process. A worker computes the call (`programs.calls.module_calls`), and the process of a GPU
observes it (`programs.calls.module_loading`). Without a handler, each call runs on the own method.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

from ensemble_runtime.programs.functions.layout import ModuleLayout
from ensemble_runtime.programs.functions.predict.methods import Method, get_own_attribute, route_methods
from ensemble_runtime.programs.functions.predict.state import ModelState


@dataclass(frozen=True, eq=False)
class LoadedModule:
    """A module that the program has loaded."""

    layout: ModuleLayout
    module: Any
    state: ModelState

    @property
    def own_method(self) -> Method:
        """The planned method, as it is without its route."""
        method: Method = get_own_attribute(getattr(self.module, self.layout.method))
        return method


ModuleHandler = Callable[[LoadedModule, Method, tuple[Any, ...], dict[str, Any]], Any]
"""Returns the output of a call, given the module's own method, and the positional and the keyword arguments."""


class ProgramModules:
    """The modules of one program."""

    def __init__(self, layouts: Mapping[str, ModuleLayout]) -> None:
        """`layouts` are by the user's names."""
        self.layouts = layouts
        self.loaded: dict[str, LoadedModule] = {}
        """By member. A project may load its modules at any time."""
        self.handler: ModuleHandler | None = None

    def attach(self, name: str, module: Any, state: ModelState) -> ExitStack:
        """Route the planned method of a module. Closing the result restores it."""
        layout = self.layouts[name]
        loaded = self.loaded[layout.member] = LoadedModule(layout, module, state)
        return route_methods(module, {layout.method: partial(self._call_module, loaded)})

    def list_siblings(self, layout: ModuleLayout) -> list[str]:
        """Return the members that usually get the same arguments as this one, with it."""
        return [other.member for other in self.layouts.values() if other.group == layout.group]

    def _call_module(self, loaded: LoadedModule, own: Method, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return own(*args, **kwargs) if self.handler is None else self.handler(loaded, own, args, kwargs)
