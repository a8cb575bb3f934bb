"""The engine decisions of one cell, in a store that outlives its process and that other processes can read."""

from __future__ import annotations

import json
from typing import Protocol

REFERENCE = "reference"
"""The engine name of the unoptimized model."""
CACHE_BYTES = 2048
"""The size of a store that holds all decisions of a cell."""

_DEMOTED, _ON_TRIAL = "demoted", "on trial"
_VERIFICATION = "verification"
_POSTPONED = "postponed"
_SHARED = "shared"
_MAX_SHARED = 2
"""A cell has one decision for its member, and one for its fused group."""


class TextStore(Protocol):
    """A string that outlives the process, such as a field in shared memory."""

    def get(self) -> str:
        """Return the stored string."""

    def set(self, message: str) -> None:
        """Replace the stored string."""


class MemoryStore:
    """A `TextStore` that ends with its process."""

    def __init__(self) -> None:
        self._message = ""

    def get(self) -> str:
        """See `TextStore.get`."""
        return self._message

    def set(self, message: str) -> None:
        """See `TextStore.set`."""
        self._message = message


class TuningCache:
    """Decisions made while loading a model, so that a restarted process repeats neither measurements nor crashes."""

    def __init__(self, store: TextStore | None = None) -> None:
        """Read from and write to `store`. Without a store, nothing is cached."""
        self._store = store
        self.is_serving = False
        """Whether this process has finished loading, so that its batches hold real requests."""
        self.may_postpone = False
        """Whether this process may load the reference model alone, if autotuning would delay it."""
        self.postpones_all = False
        """Whether that also applies to small models and to stored decisions, whose engines take less time."""

    def __getitem__(self, key: str) -> str | int | None:
        """Return the cached value, or None."""
        return self._read().get(key)

    def __setitem__(self, key: str, value: str | int) -> None:
        if self._store is not None:
            self._store.set(json.dumps({**self._read(), key: value}))

    def move_to(self, other: TuningCache) -> None:
        """Replace another cache's decisions with these, and write to its store from now on."""
        decisions, self._store = self._read(), other._store
        if self._store is not None:
            self._store.set(json.dumps(decisions))

    def list_demoted(self) -> list[str]:
        """Return the engines that have crashed, failed or returned wrong results."""
        return self._list(_DEMOTED)

    def list_active(self) -> list[str]:
        """Return the engines that compute the cell's batches, or only `REFERENCE`."""
        fusion = [name for name in self._list("fusion") if name != REFERENCE]
        selected = [*(fusion or self._list("engine")), *self._list("pipeline"), *self._list("stream")]
        return [name for name in dict.fromkeys(selected) if name not in (REFERENCE, *self.list_demoted())] or [
            REFERENCE
        ]

    def demote(self, *engines: str) -> None:
        """Keep engines from being selected again."""
        self[_DEMOTED] = ",".join(dict.fromkeys([*self.list_demoted(), *engines]))

    def list_selected(self) -> list[str]:
        """Return all engines that were selected and not demoted, including those of the fallbacks."""
        selected = dict.fromkeys(name for key in ("fusion", "engine", "pipeline", "stream") for name in self._list(key))
        return [name for name in selected if name not in (REFERENCE, *self.list_demoted())]

    def mark_postponed(self) -> None:
        """Record that the cell runs its reference model only because it has not been tuned."""
        self[_POSTPONED] = 1

    def is_postponed(self) -> bool:
        """Return whether `mark_postponed` was called for the cell's model."""
        return bool(self[_POSTPONED])

    def share_decision(self, key: str, engines: str) -> None:
        """Record a decision for other pods; see `config.rollouts.shared_decisions`."""
        entries = [entry for entry in str(self[_SHARED] or "").split() if not entry.startswith(key)]
        self[_SHARED] = " ".join([*entries, f"{key}={engines}"][-_MAX_SHARED:])

    def read_shared_decisions(self) -> dict[str, str]:
        """Return the decisions for other pods by key, or none once an engine has been demoted."""
        entries = [] if self.list_demoted() else str(self[_SHARED] or "").split()
        return {key: engines for key, _, engines in (entry.partition("=") for entry in entries)}

    def get_verification(self) -> str | None:
        """Return the cell's `VerificationState`, if it has one."""
        state = self[_VERIFICATION]
        return None if state is None else str(state)

    def set_verification(self, state: str) -> None:
        """Record the cell's `VerificationState`."""
        self[_VERIFICATION] = state

    def set_on_trial(self, engine: str = "") -> None:
        """Name the engine that is to blame if the process dies from here on; by default none."""
        self[_ON_TRIAL] = engine

    def demote_on_trial(self) -> str | None:
        """Demote and return the engine that was on trial when its process died, if there is one."""
        engine = str(self[_ON_TRIAL] or "")
        self.set_on_trial()
        if not engine or engine in self.list_demoted():
            return None
        self.demote(engine)
        return engine

    def _list(self, key: str) -> list[str]:
        return [name for name in str(self[key] or "").split(",") if name]

    def _read(self) -> dict[str, str | int]:
        try:
            values: dict[str, str | int] = json.loads((self._store and self._store.get()) or "{}")
        except ValueError:  # the writer is in the middle of a write, or died there
            return {}
        return values
