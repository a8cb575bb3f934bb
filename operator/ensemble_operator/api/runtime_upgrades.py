"""Paces the restarts that move ensembles to the default runtime, for `ensemblectl upgrade` and for the operator."""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import Any, Self, TypeVar

from ensemble_operator.api.status import RuntimeState

ATTEMPT_ANNOTATION = "ensembles.dev/runtime-upgrade"
"""On an ensemble, the hash of the default images for which the operator has restarted it."""
_Key = TypeVar("_Key")


@dataclass(frozen=True, slots=True)
class UpgradeProgress:
    """What the status of an ensemble reports about its runtime."""

    state: str | None
    """A `RuntimeState`, or None if the operator has reported none."""
    blocked_by: str | None
    is_stale: bool
    """Whether the status describes an earlier generation."""

    @classmethod
    def parse(cls, status: Mapping[str, Any], generation: int) -> Self:
        """Read the status of an ensemble that has this generation."""
        runtime = status.get("runtime") or {}
        return cls(runtime.get("state"), runtime.get("blockedBy"), status.get("observedGeneration") != generation)

    @property
    def is_behind(self) -> bool:
        """Whether it stays on other images than the default ones until it is restarted."""
        return self.state in (RuntimeState.OUTDATED, RuntimeState.ROLLED_BACK)

    @property
    def is_in_progress(self) -> bool:
        """Whether it is being upgraded. A restart that the operator has not observed yet counts too."""
        return self.state == RuntimeState.UPGRADING or (self.is_behind and self.is_stale)


def select_upgrades(ensembles: Mapping[_Key, UpgradeProgress], excluded: Container[_Key], limit: int) -> list[_Key]:
    """Return the ensembles to restart now, so that at most `limit` upgrades are in progress."""
    in_progress = sum(progress.is_in_progress for progress in ensembles.values())
    waiting = []
    for key, progress in ensembles.items():
        can_start = progress.is_behind and not progress.is_stale and progress.blocked_by is None
        if can_start and key not in excluded:
            waiting.append(key)
    return waiting[: max(0, limit - in_progress)]
