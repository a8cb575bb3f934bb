"""Keeps released module paths importable after their files have moved."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType


class AliasImporter(MetaPathFinder, Loader):
    """Creates modules that have no file, with the names that a function returns. Append it to `sys.meta_path`."""

    def __init__(self, modules: Collection[str], load_names: Callable[[str], Mapping[str, object]]) -> None:
        self._modules = modules
        self._load_names = load_names

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in self._modules else None

    def exec_module(self, module: ModuleType) -> None:
        for name, value in self._load_names(module.__name__).items():
            vars(module).setdefault(name, value)  # the alias keeps its own __name__ and __spec__
