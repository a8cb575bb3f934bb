"""Random histories of an ordinary cluster: small healthy nodes, CPU and memory quotas, and mistaken edits.

The invariants state that an ensemble is no worse there than a Deployment. They read only the API server's objects.
As a program, it prints the invariants that their fixed histories violate.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable

from support.fleet.cluster import Fleet, simulate_fleet
from support.fleet.hardware import A100, Model
from support.fleet.invariants import InvariantError
from support.fleet.mistakes import MISTAKES, UNFORESEEABLE, set_mistake
from support.fleet.nodes import is_pinned
from support.sample_objects import Body

FIXED_HISTORIES: dict[str, Body] = {
    "pod fits and does not run": {"memory_mib": 3300},
    "no Pending pod": {"replicas": 2},
    "mistake stopped the last replica": {"mistake": "wrong image"},
    "rollout does not rest": {"nodes": 3, "cores": 3, "mistake": "too much memory"},
    "false all-clear": {"rollout": {"maxUnavailable": 0}},
}
"""For each invariant, the arguments of `run_one_edit` with which the operator of 0.7.0 violates it."""
_STEPS = 6
_DEADLINE = 90
_ROUND_SECONDS = 10
_QUIET_ROUNDS = 4
_REST_SECONDS = 6 * _DEADLINE
"""The time for profiling, a rollout of each replica in turn, its failure, and the rollback."""
_NODE_SHAPES = ((1, 3300), (1, 3300), (1, 7000), (3, 7000), (3, 14_500), (7, 28_000))
"""Allocatable cores and MiB."""
_POD_MIB = 800
"""More than a CPU pod requests besides its members."""


class OrdinaryHistory:
    """One random history."""

    def __init__(self, fleet: Fleet, seed: int, log: Callable[[str], None]) -> None:
        self._fleet = fleet
        self._random = random.Random(seed)
        self._log = log
        self._numbers = itertools.count()
        self._mistakes: dict[str, str | None] = {}
        self._pod_bytes: dict[str, int] = {}
        """By CPU ensemble, the memory of its smallest pod."""
        self._violations: list[InvariantError] = []
        fleet.api.on_removal = self._check_removal

    def run(self) -> list[InvariantError]:
        """Return the violations."""
        for _ in range(self._random.randint(1, 3)):
            self._add_node()
        self._add_ensemble()
        self._rest()
        steps = [self._add_node, self._replace_node, self._add_ensemble, self._scale, self._set_quota, self._restart]
        steps += [self._edit] * 4
        for _ in range(_STEPS):
            self._random.choice(steps)()
            self._rest()
        return self._violations

    def run_one_edit(
        self, nodes: int = 1, cores: int = 1, memory_mib: int = 14_500, mistake: str | None = None, **spec: object
    ) -> list[InvariantError]:
        """Serve a small ensemble on equal nodes, edit it, and return the violations."""
        fleet = self._fleet
        for index in range(nodes):
            fleet.add_node(f"n{index}", cores=cores, memory_mib=memory_mib)
        spec = {"devices": {"kinds": ["CPU"]}, "rollout": {"progressTimeoutSeconds": _DEADLINE}} | spec
        fleet.add_ensemble("e", Model("a", 100), Model("b", 100), profiled=(), **spec)
        self._pod_bytes["e"] = 2**30
        self._rest()
        self._mistakes["e"] = mistake
        set_mistake(fleet, "e", mistake)
        self._rest()
        return self._violations

    def _note(self, text: str) -> None:
        self._log(f"{self._fleet.api.seconds:6g} s: {text}")

    def _fail(self, invariant: str, details: str) -> None:
        self._violations.append(InvariantError(invariant, f"after {self._fleet.api.seconds:g} s, {details}"))

    def _pick_ensemble(self) -> str:
        return self._random.choice(self._fleet.list_ensembles())

    def _add_node(self) -> None:
        cores, memory_mib = self._random.choice(_NODE_SHAPES)
        gpu = A100 if memory_mib > 10_000 else None
        self._note(f"add {self._fleet.add_node(f'n{next(self._numbers)}', gpu, cores=cores, memory_mib=memory_mib)}")

    def _replace_node(self) -> None:
        name = self._random.choice(list(self._fleet.nodes.machines))
        self._note(f"remove {name}")
        self._fleet.remove_node(name)
        self._add_node()

    def _add_ensemble(self) -> None:
        name = f"e{next(self._numbers)}"
        sizes = self._random.choice(((100,), (100, 100), (100, 100, 100), (2400,), (5000,)))
        models = [Model(f"m{index}", size) for index, size in enumerate(sizes)]
        kind = self._random.choice(("CPU", "CPU", "CPU", "GPU"))
        is_profiled = self._random.random() < 0.7
        for model in models if is_profiled else ():
            self._fleet.add_profile(name, model, "cpu-1" if kind == "CPU" else A100.name, 50)
        rollout = {"progressTimeoutSeconds": _DEADLINE} | self._random.choice(({}, {}, {}, {"maxUnavailable": 0}))
        self._fleet.add_ensemble(name, *models, profiled=(), devices={"kinds": [kind]}, rollout=rollout)
        if kind == "CPU":
            self._pod_bytes[name] = max(1024, sum(sizes) + _POD_MIB) * 2**20
        self._note(f"add {name} with members of {sizes} MiB on {kind}")

    def _scale(self) -> None:
        name = self._pick_ensemble()
        replicas = self._random.randint(1, 3)
        self._note(f"scale {name} to {replicas}")
        self._fleet.edit(name, replicas=replicas)

    def _set_quota(self) -> None:
        name = self._pick_ensemble()
        resource, spare = self._random.choice((("cpu", 0), ("cpu", 1000), ("memory", 0), ("memory", 2**32)))
        self._note(f"leave {name} a quota of {spare} for more {resource}")
        self._fleet.set_host_quota(name, **{resource: self._fleet.sum_requests(name, resource) + spare})

    def _restart(self) -> None:
        self._note("restart the operator")
        self._fleet.restart_operator()

    def _edit(self) -> None:
        name = self._pick_ensemble()
        mistake = self._random.choice((*MISTAKES, None, None))
        self._note(f"edit {name}, with the mistake: {mistake}")
        self._mistakes[name] = mistake
        set_mistake(self._fleet, name, mistake)

    def _check_removal(self, verb: str, pod: Body) -> None:
        name = pod["metadata"]["namespace"]
        mistake = self._mistakes.get(name)
        if self._fleet.list_ready_heads(name) == [pod] and mistake not in (None, UNFORESEEABLE):
            self._fail("mistake stopped the last replica", f"{name} has the mistake: {mistake}")

    def _rest(self) -> None:
        """Run until no rollout is in progress, and check the result."""
        fleet = self._fleet
        quiet_rounds = 0
        for _ in range(_REST_SECONDS // _ROUND_SECONDS):
            fleet.run(_ROUND_SECONDS, _ROUND_SECONDS)
            changing = list(filter(self._is_changing, fleet.list_ensembles()))
            quiet_rounds = 0 if changing else quiet_rounds + 1
            if quiet_rounds == _QUIET_ROUNDS:
                break
        else:
            self._fail("rollout does not rest", f"{changing} kept changing")
            return
        for name in fleet.list_ensembles():
            self._check_ensemble(name)

    def _is_changing(self, name: str) -> bool:
        """Return whether an ensemble's pods change. One that has never served keeps retrying, as a Deployment does."""
        fleet = self._fleet
        revisions = fleet.api.list_objects("ControllerRevision", name)
        has_served = any("ensembles.dev/served" in body["metadata"]["annotations"] for body in revisions)
        if self._mistakes.get(name) and not has_served:
            return False
        # A ReplicaSet also keeps retrying the pods that a quota rejects.
        is_rejected = fleet.get_condition(name, "Degraded").get("reason") == "ApiError"
        is_progressing = fleet.get_condition(name, "Progressing").get("status") == "True" and not is_rejected
        return is_progressing or any(map(fleet.nodes.is_starting, fleet.list_pods(name)))

    def _check_ensemble(self, name: str) -> None:
        fleet = self._fleet
        reason = fleet.get_status(name).get("reason")
        lacks_replicas = len(fleet.list_endpoints(name)) < fleet.get_ensemble(name)["spec"].get("replicas", 1)
        if reason is None and (lacks_replicas or self._mistakes.get(name) or fleet.get_condition(name, "Stalled")):
            self._fail("false all-clear", f"{name} has no reason")
        size = self._pod_bytes.get(name)
        if size is None or not lacks_replicas or self._mistakes.get(name):
            return
        pending = [pod for pod in fleet.list_pods(name) if "nodeName" not in pod["spec"] and not is_pinned(pod)]
        if not pending and not fleet.has_host_quota(name, cpu=1000, memory=size):
            return
        if any(fleet.nodes.has_capacity(machine, 1000, size) for machine in fleet.nodes.machines.values()):
            self._fail("pod fits and does not run", f"{name} reports {reason}")
        elif not pending:
            self._fail("no Pending pod", f"{name} reports {reason}")


def run_fixed_history(invariant: str) -> list[InvariantError]:
    """Return all violations in the history of an invariant."""
    with simulate_fleet() as fleet:
        return OrdinaryHistory(fleet, 0, print).run_one_edit(**FIXED_HISTORIES[invariant])


def main() -> None:
    for invariant in FIXED_HISTORIES:
        if any(violation.invariant == invariant for violation in run_fixed_history(invariant)):
            print(invariant)


if __name__ == "__main__":
    main()
