"""Compares the predictions of members with the answers: of shadows for each request, of all others now and then.

Both are in the arena until the request's rows are freed.
"""

from __future__ import annotations

import numpy as np

from ensemble_runtime.config import Predictions, RuntimeConfig
from ensemble_runtime.dispatch.leases import Array, RowLease, TensorViews
from ensemble_runtime.dispatch.port import Agreement
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.codes import ARRIVED

_MAX_SAMPLED_ROWS = 64
"""Of a request, where members are compared that are no shadows; more would hold up others."""


class AgreementTracker:
    """Counts of each member that is a shadow, or of each that is none; the first output is what is compared."""

    def __init__(self, arena: Arena, tensors: TensorViews, gateway: int = 0, *, of_shadows: bool) -> None:
        self._status = arena.status
        self._most = None if of_shadows else _MAX_SAMPLED_ROWS
        self._tensors = tensors
        config = arena.config
        self._classes = _has_classes(config) or config.outputs[0].text
        self._same = _count_same_text if config.outputs[0].text else _count_same_class
        # A shard combines nothing; its head compares.
        members = [] if config.shard else enumerate(config.members)
        self._members = {m: member.name for m, member in members if member.shadow is of_shadows}
        self._counts = arena.gateway_tables.agreements
        self._own_counts = self._counts[gateway]

    def __len__(self) -> int:
        return len(self._members)

    def compare(self, lease: RowLease) -> None:
        """Count an answered request before its rows are freed."""
        for member, name in self._members.items():
            if not (self._status[member, lease.base : lease.base + lease.rows] == ARRIVED).all():
                continue
            answer, own = lease.output(0)[: self._most], self._tensors.member_output(lease, name, 0)[: self._most]
            if answer.shape != own.shape:
                continue
            self._own_counts[member] += (
                len(answer),
                self._same(answer, own) if self._classes else _sum_distances(answer, own),
            )

    def read(self) -> tuple[Agreement, ...]:
        """The counts so far."""
        found = []
        for member, name in self._members.items():
            rows, total = self._counts[:, member].sum(axis=0).tolist()
            agreeing, distance_sum = (total, None) if self._classes else (None, total)
            found.append(Agreement(name, round(rows), agreeing, distance_sum))
        return tuple(found)


def _has_classes(config: RuntimeConfig) -> bool:
    last = config.outputs[0].shape[-1:]
    return config.combination.predictions is not Predictions.VALUES and last not in ((), (1,))


def _count_same_class(answer: Array, own: Array) -> float:
    """Rows whose likeliest class is the same, or the share of those of a row that has several."""
    same = answer.argmax(axis=-1) == own.argmax(axis=-1)
    return float(same.reshape(len(answer), -1).mean(axis=1).sum())


def _count_same_text(answer: Array, own: Array) -> float:
    """Rows whose text is the same, or the share of those of a row that has several."""
    return float((answer == own).reshape(len(answer), -1).mean(axis=1).sum())


def _sum_distances(answer: Array, own: Array) -> float:
    """The mean distance of each row's numbers, added up over the rows."""
    distance = np.abs(answer.astype(np.float64) - own.astype(np.float64))
    return float(distance.reshape(len(answer), -1).mean(axis=1).sum())
