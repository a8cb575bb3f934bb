"""Allocation as a mixed-integer program: the optimum for small instances, and an upper bound for all.

For each device d, member m and option k, a binary variable selects the cell and a continuous variable holds its share
of the device's time. Memory constrains the former and time the latter. The rate is that of the slowest member. With
measured interference, a device's time capacity depends on the co-located members, so these programs give every device
the best factor of its type and remain upper bounds.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Ints, Matrix


@dataclass(frozen=True, slots=True)
class Exact:
    """The result of the integer program within its node limit."""

    matrix: Matrix | None
    bound: float
    """Upper bound on the rate, in rows per second."""


def max_time_capacity(instance: Instance) -> Floats:
    """Return the maximum time capacity of each device type over all co-locations, shape (T,)."""
    upper = np.triu(instance.factor, 1)
    best: Floats = np.maximum(1.0, upper.reshape(len(upper), -1).max(axis=1))
    return best


@dataclass(frozen=True, slots=True)
class Relaxed:
    """The LP relaxation, with fractional cells and devices aggregated by type. It is fast at any size."""

    bound: float
    """Upper bound on the rate, in rows per second."""
    time: Floats
    """(T, M) number of devices of each type that each member keeps busy."""


def relaxed(instance: Instance) -> Relaxed:
    """Solve the LP relaxation of the integer program.

    Raises:
        ValueError: The members do not fit in memory even with fractional cells.
    """
    t, m, k = (a.ravel() for a in np.indices(instance.seconds.shape))
    valid = (k < instance.options[t, m]) & (instance.counts[t] > 0)
    result = _build_milp(
        instance,
        kind=t[valid],
        group=t[valid],
        member=m[valid],
        option=k[valid],
        count=instance.counts.astype(np.float64),
        time_capacity=max_time_capacity(instance) * instance.counts,
    ).solve(integral=False, node_limit=0, gap=0.0)
    if result.x is None:
        raise ValueError("the relaxation has no solution")
    time = np.zeros(instance.options.shape)
    n = int(valid.sum())
    np.add.at(time, (t[valid], m[valid]), result.x[n : 2 * n])
    return Relaxed(float(-result.fun), time)


_DEVICE_TIE_BREAK = 1e-3
"""Cost added per device, relative to the highest price, so that fewer devices win at equal price."""


def fewest(instance: Instance, rate: float) -> Ints | None:
    """Return the smallest device counts by type, shape (T,), at which the relaxation reaches `rate`, or None.

    If devices have prices, the total price is minimized instead. The result is a lower bound: a search must confirm
    that a plan reaches the rate on these devices.
    """
    from scipy.optimize import Bounds, LinearConstraint, milp
    from scipy.sparse import coo_array, hstack

    t, m, k = (a.ravel() for a in np.indices(instance.seconds.shape))
    valid = (k < instance.options[t, m]) & (instance.counts[t] > 0)
    t, m, k = t[valid], m[valid], k[valid]
    types, ones = len(instance.counts), np.ones(len(instance.counts))
    model = _build_milp(
        instance, kind=t, group=t, member=m, option=k, count=ones, time_capacity=max_time_capacity(instance)
    )
    # Per-device limits on memory, time and cells per (type, member) scale with the device count.
    pairs = np.unique(t * instance.shape[1] + m) // instance.shape[1]
    kind = np.concatenate([np.arange(types), np.arange(types), pairs])
    offered = coo_array((-model.upper[: len(kind)], (np.arange(len(kind)), kind)), shape=(len(model.upper), types))
    upper = np.concatenate([np.zeros(len(kind)), model.upper[len(kind) :]])
    max_price = float(instance.price.max(initial=0.0))
    weights = instance.price / max_price + _DEVICE_TIE_BREAK if max_price else ones
    width, least = len(model.cost), np.zeros(len(model.cost) + types)
    least[width - 1] = rate / model.scale
    result = milp(
        np.concatenate([np.zeros(width), weights]),
        constraints=LinearConstraint(hstack([model.rows, offered]).tocsr(), model.lower, upper),
        bounds=Bounds(least, np.concatenate([np.full(width, np.inf), instance.counts])),
        integrality=np.concatenate([np.zeros(width), np.ones(types)]),
    )
    return None if result.x is None else np.round(result.x[width:]).astype(np.int64)


def exact(instance: Instance, *, node_limit: int, gap: float = 1e-4) -> Exact:
    """Solve the integer program.

    Args:
        instance: The problem. Its node and move costs are ignored.
        node_limit: Maximum branch-and-bound nodes. If it is reached, the bound may exceed the optimum.
        gap: Relative gap at which a solution counts as optimal.

    Returns:
        The best matrix found, and an upper bound.
    """
    kinds = instance.type_of
    d, m, k = (a.ravel() for a in np.indices((len(kinds), *instance.seconds.shape[1:])))
    valid = k < instance.options[kinds[d], m]
    d, m, k = d[valid], m[valid], k[valid]
    result = _build_milp(
        instance,
        kind=kinds[d],
        group=d,
        member=m,
        option=k,
        count=np.ones(len(kinds)),
        time_capacity=max_time_capacity(instance)[kinds],
    ).solve(integral=True, node_limit=node_limit, gap=gap)
    bound = float(-result.mip_dual_bound) if result.mip_dual_bound is not None else float("inf")
    if result.x is None:
        return Exact(None, bound)
    matrix = np.zeros(instance.shape, np.int16)
    chosen = result.x[: len(d)] > 0.5
    matrix[d[chosen], m[chosen]] = k[chosen] + 1
    return Exact(matrix if instance.fits(matrix) else None, bound)


@dataclass(frozen=True)
class _Milp:
    cost: Floats
    rows: Any
    lower: Floats
    upper: Floats
    most: Floats
    integer: Floats
    scale: float

    def solve(self, *, integral: bool, node_limit: int, gap: float) -> Any:
        """Solve the program and scale its objective and dual bound to rows per second."""
        from scipy.optimize import Bounds, LinearConstraint, milp

        options: dict[str, float] = {"mip_rel_gap": gap, "node_limit": node_limit} if integral else {}
        result = milp(
            self.cost,
            constraints=LinearConstraint(self.rows, self.lower, self.upper),
            bounds=Bounds(np.zeros(len(self.cost)), self.most),
            integrality=self.integer if integral else np.zeros(len(self.cost)),
            options=options,
        )
        result.fun = None if result.fun is None else result.fun * self.scale
        if result.mip_dual_bound is not None:
            result.mip_dual_bound *= self.scale
        return result


def _build_milp(
    instance: Instance, *, kind: Ints, group: Ints, member: Ints, option: Ints, count: Floats, time_capacity: Floats
) -> _Milp:
    """Build the program, with N cell indicators, N time shares and the rate as variables.

    A group is one device, or a type with `count` devices.
    """
    from scipy.sparse import coo_array, vstack

    n, groups, members = len(group), len(count), instance.shape[1]
    speed = 1.0 / instance.seconds[kind, member, option]
    best = np.zeros(members)
    np.maximum.at(best, member, speed * time_capacity[group])
    scale = float(best.min())
    held = instance.memory[kind, member, option] / instance.capacity[kind]
    each, one = np.arange(n), np.ones(n)
    width = 2 * n + 1

    def block(row: Ints, column: Ints, value: Floats, height: int) -> Any:
        return coo_array((value, (row, column)), shape=(height, width))

    pair = group * members + member
    pairs, where = np.unique(pair, return_inverse=True)
    blocks = [
        (block(group, each, held, groups), -np.inf, count),
        (block(group, each + n, one, groups), -np.inf, time_capacity),
        (block(where, each, one, len(pairs)), -np.inf, count[pairs // members]),
        (block(member, each, one, members), 1.0, np.inf),
        (block(np.tile(each, 2), np.arange(2 * n), np.concatenate([-one, one]), n), -np.inf, 0.0),
        (
            block(
                np.concatenate([member, np.arange(members)]),
                np.concatenate([each + n, np.full(members, 2 * n)]),
                np.concatenate([speed / scale, -np.ones(members)]),
                members,
            ),
            0.0,
            np.inf,
        ),
    ]
    heights = [b.shape[0] for b, _, _ in blocks]
    lower = np.concatenate([np.broadcast_to(low, h) for (_, low, _), h in zip(blocks, heights, strict=True)])
    upper = np.concatenate([np.broadcast_to(high, h) for (_, _, high), h in zip(blocks, heights, strict=True)])
    cost = np.zeros(width)
    cost[-1] = -1.0
    return _Milp(
        cost=cost,
        rows=vstack([b for b, _, _ in blocks]).tocsr(),
        lower=lower,
        upper=upper,
        most=np.concatenate([count[group], count[group], [np.inf]]),
        integer=np.concatenate([np.ones(n), np.zeros(n + 1)]),
        scale=scale,
    )


# Released aliases.
most_room = max_time_capacity
