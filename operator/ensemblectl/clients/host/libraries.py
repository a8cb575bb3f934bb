"""The imports that a subcommand needs, and whether they fit those that a host has made. Pure."""

from __future__ import annotations

from dataclasses import dataclass

_BOOSTERS = {"lightgbm", "xgboost"}


@dataclass(frozen=True)
class Libraries:
    """The imports of a subcommand, or of a host."""

    modules: tuple[str, ...] = ()
    needs_sklearn: bool = False
    """Whether LightGBM and XGBoost must have their estimators, which take most of the time of their import."""
    is_isolated: bool = False
    """Whether the subcommand must import all model libraries itself."""
    named: tuple[str, ...] = ()
    """Further modules that the subcommand's files name; see `preload_libraries`."""

    @property
    def hidden(self) -> tuple[str, ...]:
        """The packages to hide from the modules; see `preload`."""
        has_boosters = not _BOOSTERS.isdisjoint(self.modules)
        return ("sklearn",) if has_boosters and not self.needs_sklearn else ()

    def can_follow(self, imported: Libraries) -> bool:
        """Return whether a host with these earlier imports suits the subcommand."""
        if self.is_isolated:
            return not imported.modules
        return not (self.needs_sklearn and imported.hidden)

    def merge(self, other: Libraries) -> Libraries:
        modules = tuple(dict.fromkeys((*self.modules, *other.modules)))
        return Libraries(modules, self.needs_sklearn or other.needs_sklearn)
