"""A registry of implementations that installed packages publish as entry points."""

from __future__ import annotations

from functools import cached_property
from importlib.metadata import EntryPoint, entry_points
from typing import Generic, TypeVar

from ensemble_runtime.errors import EnsembleError

T = TypeVar("T")


class PluginError(EnsembleError):
    """An implementation is not installed, is registered twice, or cannot be imported."""


class Registry(Generic[T]):
    """Maps the names in one entry-point group to objects, and imports each object on first use.

    Built-in implementations register in the same way as third-party packages::

        [project.entry-points."ensembles.rules"]
        Midrange = "my_package:Midrange"
    """

    def __init__(self, group: str) -> None:
        self.group = group

    def list_names(self) -> tuple[str, ...]:
        """Return the registered names in alphabetical order, without importing anything."""
        return tuple(sorted(self._entry_points))

    def list_builtin_names(self) -> tuple[str, ...]:
        """Return the names that this package registers itself, in alphabetical order."""
        names = []
        for name, entries in sorted(self._entry_points.items()):
            if any(entry.module.startswith("ensemble_runtime.") for entry in entries):
                names.append(name)
        return tuple(names)

    def __contains__(self, name: object) -> bool:
        return name in self._entry_points

    def load(self, name: str) -> T:
        """Import and return the object that is registered under a name.

        Raises:
            PluginError: No package registers the name, several do, or its module cannot be imported.
        """
        if name not in self._entry_points:
            installed = ", ".join(self.list_names()) or "none"
            raise PluginError(
                f"'{name}' is not registered in {self.group} (installed: {installed}); install its package"
            )
        entry, *others = self._entry_points[name]
        if others:
            targets = " and ".join(sorted(each.value for each in (entry, *others)))
            raise PluginError(f"'{name}' is registered in {self.group} as both {targets}; uninstall one of them")
        try:
            loaded: T = entry.load()
        except (ImportError, AttributeError) as error:
            raise PluginError(f"cannot load '{name}' of {self.group} from {entry.value}: {error}") from error
        return loaded

    @cached_property
    def _entry_points(self) -> dict[str, set[EntryPoint]]:
        found: dict[str, set[EntryPoint]] = {}
        for entry in entry_points(group=self.group):
            found.setdefault(entry.name, set()).add(entry)
        return found
