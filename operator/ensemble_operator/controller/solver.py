"""A cache of plans: equal problems, whatever the names in them, are solved once.

A thousand ensembles of the same models on like nodes are one question. So the memory is by what the planner makes use
of, and names are put back into its answer.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Hashable

from ensemble_operator.api.objective import Goal
from ensemble_operator.inventory.device import Device
from ensemble_operator.planner.folds import with_folds
from ensemble_operator.planner.pairs import with_pairs
from ensemble_operator.planner.plan import Plan
from ensemble_operator.planner.problem import Fold, Problem
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.planner.staging import with_loads
from ensemble_runtime.errors import EnsembleError

_MAX_CACHED_PLANS = 20_000


class CachingSolver:
    """Plans problems until a deadline; after it the first plan that fits is taken."""

    def __init__(self) -> None:
        self.until = 0.0
        """Of the monotonic clock."""
        self._plain: dict[Hashable, Plan | EnsembleError] = {}
        self._named: dict[Hashable, tuple[Problem, Plan]] = {}

    def __call__(self, problem: Problem) -> Plan:
        """The plan of a problem.

        Raises:
            EnsembleError: There is none; a like problem is refused again without a search.
        """
        exact = _exact_key(problem)
        if (known := self._named.pop(exact, None)) is not None:
            self._named[exact] = known
            return known[1]
        found = self._solved(problem)
        places = {_device_name(i): device.name for i, device in enumerate(problem.devices)}
        members = {_member_name(i): member.name for i, member in enumerate(problem.members)}
        # Where members are partitioned, the plan's rows are pairs of devices.
        split = frozenset(members[name] for name in found.problem.split)
        paired = with_pairs(problem, split) if found.problem.companions else problem
        assert paired is not None, "what pairs there are does not depend on names"
        if problem.open_stages is not None:
            loads = [member.load for member in found.problem.members]
            paired = dataclasses.replace(with_loads(paired, loads), open_stages=problem.open_stages)
        if found.problem.folded:
            paired = with_folds(paired, [[members[name] for name in fold] for fold in found.problem.folded])
        plan = dataclasses.replace(
            found,
            problem=paired,
            bottleneck=places[found.bottleneck],
            bottleneck_member=members[found.bottleneck_member],
        )
        self._named[exact] = (problem, plan)
        while len(self._named) > _MAX_CACHED_PLANS:
            del self._named[next(iter(self._named))]
        return plan

    def _solved(self, problem: Problem) -> Plan:
        plain = _canonicalize(problem)
        key = _canonical_key(plain)
        known = self._plain.pop(key, None)
        if known is None:
            known = self._search(plain)
            if isinstance(known, Plan) and time.monotonic() >= self.until:
                return known  # cut short: with more time there may be a better one
        self._plain[key] = known
        while len(self._plain) > _MAX_CACHED_PLANS:
            del self._plain[next(iter(self._plain))]
        if isinstance(known, EnsembleError):
            raise known.with_traceback(None)
        return known

    def _search(self, problem: Problem) -> Plan | EnsembleError:
        try:
            return make_plan(problem, stop=lambda: time.monotonic() >= self.until)
        except EnsembleError as error:
            return error


def _canonicalize(problem: Problem) -> Problem:
    """The problem with canonical names."""
    nodes: dict[str, str] = {}
    by_price = problem.objective.goal is Goal.LOWEST_COST
    devices = tuple(
        Device(
            _device_name(i),
            nodes.setdefault(d.node, f"n{len(nodes):04}"),
            d.kind,
            d.type,
            d.memory_bytes,
            price=d.price if by_price else 0.0,
        )
        for i, d in enumerate(problem.devices)
    )
    names = {m.name: _member_name(i) for i, m in enumerate(problem.members)}
    places = {(d.node, d.name): (p.node, p.name) for d, p in zip(problem.devices, devices, strict=True)}
    return dataclasses.replace(
        problem,
        devices=devices,
        members=tuple(dataclasses.replace(m, name=names[m.name]) for m in problem.members),
        folds=tuple(Fold(tuple(names[name] for name in fold.members), fold.profiles) for fold in problem.folds),
        interference={
            (kind, names[a], names[b]): factor
            for (kind, a, b), factor in problem.interference.items()
            if a in names and b in names
        },
        running={
            (*places[node, device], names[member]): batch
            for (node, device, member), batch in problem.running.items()
            if (node, device) in places and member in names
        },
    )


def _canonical_key(problem: Problem) -> Hashable:
    """All that the planner makes use of."""
    return (
        tuple((d.node, d.kind, d.type, d.memory_bytes, d.price) for d in problem.devices),
        tuple((tuple(sorted(m.profiles.items())), tuple(sorted(m.pairs.items())), m.load) for m in problem.members),
        problem.objective,
        tuple(sorted(problem.interference.items())),
        tuple(sorted(problem.running.items())),
        problem.open_stages,
        tuple((fold.members, tuple(sorted(fold.profiles.items()))) for fold in problem.folds),
        problem.fixed,
    )


def _exact_key(problem: Problem) -> Hashable:
    """As `_canonical_key`, with the names. Members are compared by identity: repeated requests carry the same objects."""
    running = frozenset(problem.running.items())
    return problem.devices, id(problem.members), problem.objective, running, problem.open_stages, problem.fixed


def _device_name(place: int) -> str:
    return f"d{place:04}"


def _member_name(place: int) -> str:
    return f"m{place:03}"
