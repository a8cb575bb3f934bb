"""Restricts the search to some of the devices, on as few nodes as the objective justifies."""

from __future__ import annotations

import dataclasses
import math

import numpy as np

from ensemble_operator.planner.model.instance import Floats, Instance, Ints, Matrix
from ensemble_operator.planner.search.bound import solve_relaxation

_NODE_FRACTIONS = tuple(0.8**step for step in range(24))
"""The fractions of all nodes that are compared."""


def restrict_instance(instance: Instance, devices: Ints) -> Instance:
    """Restrict the instance to the devices with the given canonical indices."""
    return dataclasses.replace(
        instance,
        device_order=tuple(instance.device_order[device] for device in devices),
        type_of=instance.type_of[devices],
        node_of=instance.node_of[devices],
    )


def embed_matrix(instance: Instance, devices: Ints, matrix: Matrix) -> Matrix:
    """Embed a matrix of the restricted instance into the full instance."""
    embedded = np.zeros(instance.shape, np.int16)
    embedded[devices] = matrix
    return embedded


def select_nodes(instance: Instance) -> Ints:
    """Return the devices of the nodes that raise the relaxation's rate by `node_cost` each, fastest nodes first."""
    best_devices = np.arange(len(instance.type_of))
    node_cost = instance.problem.node_cost
    if instance.nodes == 1 or node_cost == 0:
        return best_devices
    node_speed = np.bincount(instance.node_of, weights=_compute_relative_speed(instance)[instance.type_of])
    fastest_first = np.argsort(-node_speed, kind="stable")
    counts = {max(1, round(len(fastest_first) * fraction)) for fraction in _NODE_FRACTIONS}
    best_score = -math.inf
    for count in sorted(counts):
        devices = np.flatnonzero(np.isin(instance.node_of, fastest_first[:count]))
        rate = _bound_rate(restrict_instance(instance, devices))
        score = math.log(rate) - node_cost * (count - 1) if rate > 0 else -math.inf
        if score > best_score:
            best_score = score
            best_devices = devices
    return best_devices


def select_devices(instance: Instance, counts: Ints) -> Ints:
    """Select `counts` devices of each type, on few nodes: the node that supplies the most comes first."""
    missing = counts.copy()
    nodes = list(range(instance.nodes))
    selected: list[int] = []
    while missing.any():
        offers = {node: _list_node_devices(instance, node, missing) for node in nodes}
        best = max(offers, key=lambda node: len(offers[node]))
        nodes.remove(best)
        selected += offers[best]
        missing -= np.bincount(instance.type_of[offers[best]], minlength=len(missing))
    return np.array(sorted(selected))


def _list_node_devices(instance: Instance, node: int, limits: Ints) -> list[int]:
    """Return the devices of a node, up to the limit of each type."""
    on_node = np.flatnonzero(instance.node_of == node)
    devices: list[int] = []
    for type_, limit in enumerate(limits):
        devices += on_node[instance.type_of[on_node] == type_][:limit].tolist()
    return devices


def _compute_relative_speed(instance: Instance) -> Floats:
    """Return each type's speed relative to the fastest type, averaged over members, shape (T,)."""
    speed = 1.0 / instance.seconds.min(axis=2)
    relative: Floats = (speed / speed.max(axis=0)).mean(axis=1)
    return relative


def _bound_rate(instance: Instance) -> float:
    """Return the rate of the relaxation, or 0 if the devices cannot hold every member."""
    can_run = (instance.options > 0) & (instance.counts > 0)[:, None]
    if not can_run.any(axis=0).all():
        return 0.0
    try:
        return solve_relaxation(instance).bound
    except ValueError:
        return 0.0
