"""Random histories of a fleet: nodes, ensembles, loads, faults and restarts of the operator. A seed fixes each.

Run `PYTHONPATH=tests python -m support.fleet.simulation --help` for longer runs, or to replay one seed.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from threadpoolctl import threadpool_limits

from support.fleet.cluster import Fleet, simulate_fleet
from support.fleet.differential import compare_with_deployment
from support.fleet.facts import list_pod_slots
from support.fleet.hardware import A100, GPU_TYPES, L4, LARGE, SMALL, T4, Failure, Machine, Model
from support.fleet.invariants import InvariantError, Invariants
from support.fleet.nodes import (
    CRASHING_IMAGE,
    HANGING_IMAGE,
    MISTYPED_IMAGE,
    get_pod_set,
    is_good_image,
    is_profiler,
    is_serving_pod,
)
from support.fleet.ordinary import OrdinaryHistory
from support.simulated_cluster import is_live, is_preflight_pod

_STEPS = 16
_MAX_NODES, _MAX_ENSEMBLES = 7, 5
_QUIET_SECONDS = 2100.0
"""Longer than an ensemble first avoids a node, so that the moves back are seen too."""
_SETTLING_SECONDS = 3 * 3600.0
_OBJECTIVES: tuple[dict[str, Any], ...] = (
    {},
    {"replicas": 2},
    {"replicas": 3},
    {"objective": {"goal": "FewestDevices", "rate": 5}},
    {"objective": {"p99Ms": 400}},
    {"objective": {"p99Ms": 400}, "autoscaling": {"maxDevices": 4, "scaleDownSeconds": 60}},
    {"objective": {"p99Ms": 400}, "autoscaling": {"maxDevices": 4, "scaleDownSeconds": 60, "scaleToZero": True}},
    {"objective": {"p99Ms": 400}, "autoscaling": {"minReplicas": 2, "maxDevices": 5, "scaleDownSeconds": 60}},
)
_FAILURES = (Failure.CUDA, *Failure)
_IMAGES = (*["runtime"] * 7, CRASHING_IMAGE, MISTYPED_IMAGE, HANGING_IMAGE)
_LULL_SECONDS = 1000.0
"""Longer than the default progress deadline."""
_LOADS = (0, 5, 150, 700, 1650, 3000)


class History:
    """One random history."""

    def __init__(self, fleet: Fleet, seed: int, log: Callable[[str], None]) -> None:
        self._fleet = fleet
        self._random = random.Random(seed)
        self._log = log
        self._numbers = itertools.count()
        self._broken_sets: set[tuple[str, str]] = set()
        """The pod sets with a pod on a broken node. That pod is recreated at every progress deadline."""

    def run(self) -> list[InvariantError]:
        """Return the violations."""
        invariants = Invariants(self._fleet)
        for _ in range(self._random.randint(2, 5)):
            self._add_node()
        for _ in range(self._random.randint(1, 3)):
            self._add_ensemble()
        for _ in range(_STEPS):
            self._fleet.run(self._random.choice((5, 10, 20, 40, 80)))
            self._take_step()
        self._end_faults()
        if self._settle():
            invariants.check_settled()
        else:
            invariants.violations.append(InvariantError("pods keep changing", "three hours after the last fault"))
        return invariants.violations

    def _take_step(self) -> None:
        fleet = self._fleet
        steps: list[Callable[[], None]] = [self._restart_operator, self._toggle_registry, self._pause]
        if len(fleet.nodes.machines) < _MAX_NODES:
            steps += [self._add_node] * 2
        if len(fleet.list_ensembles()) < _MAX_ENSEMBLES:
            steps += [self._add_ensemble] * 2
        if fleet.nodes.machines:
            steps += [self._remove_node, self._break_or_repair, self._cordon, self._slow_down, self._run_other_job]
        if fleet.list_ensembles():
            steps += [self._delete_ensemble, self._change_load, self._scale, self._roll_out, self._roll_out]
            steps += [self._delete_pod, self._scale, self._skew_traffic, self._set_quota]
        self._random.choice(steps)()

    def _note(self, text: str) -> None:
        self._log(f"{self._fleet.api.seconds:6g} s: {text}")

    def _pick_machine(self) -> Machine:
        return self._random.choice(list(self._fleet.nodes.machines.values()))

    def _pick_ensemble(self) -> str:
        return self._random.choice(self._fleet.list_ensembles())

    def _restart_operator(self) -> None:
        self._note("restart the operator")
        self._fleet.restart_operator()

    def _add_node(self) -> None:
        name = f"{self._random.choice('abc')}{next(self._numbers)}"  # names break ties between nodes
        gpu = self._random.choice((A100, A100, A100, A100, L4, L4, T4, T4, None))
        health = {"is_broken": self._random.random() < 0.15, "failure": self._random.choice(_FAILURES)}
        machine = self._fleet.add_node(name, gpu, self._random.randint(1, 3), **health)
        self._note(f"add {machine}")

    def _remove_node(self) -> None:
        name = self._pick_machine().name
        self._note(f"remove {name}")
        self._fleet.remove_node(name)

    def _break_or_repair(self) -> None:
        machine = self._pick_machine()
        machine.is_broken = not machine.is_broken
        self._note(f"{'break' if machine.is_broken else 'repair'} {machine.name}")

    def _cordon(self) -> None:
        machine = self._pick_machine()
        self._note(f"{'uncordon' if machine.is_cordoned else 'cordon'} {machine.name}")
        self._fleet.cordon(machine.name, is_cordoned=not machine.is_cordoned)

    def _slow_down(self) -> None:
        machine = self._pick_machine()
        if machine.gpus:
            self._note(f"slow down a GPU of {machine.name}")
            machine.slowdowns[self._random.randrange(machine.gpus)] = 8

    def _toggle_registry(self) -> None:
        nodes = self._fleet.nodes
        nodes.is_registry_down = not nodes.is_registry_down
        self._note(f"{'stop' if nodes.is_registry_down else 'start'} the registry")

    def _pause(self) -> None:
        """Let deadlines pass during a lull, after which the traffic returns."""
        self._note("begin a lull")
        fleet = self._fleet
        loads = dict(fleet.loads)
        fleet.loads.update(dict.fromkeys(loads, 0))
        started = fleet.api.seconds
        while fleet.api.seconds - started < _LULL_SECONDS:
            self._run_round(is_quiet=True)
        fleet.loads.update(loads)

    def _skew_traffic(self) -> None:
        name = self._pick_ensemble()
        self._fleet.single_connections ^= {name}
        self._note(f"send to {name} on {'one connection' if name in self._fleet.single_connections else 'many'}")

    def _set_quota(self) -> None:
        name = self._pick_ensemble()
        gpus = self._random.randint(1, 4)
        self._note(f"limit {name} to {gpus} GPUs")
        self._fleet.set_quota(name, gpus)

    def _run_other_job(self) -> None:
        """Let another workload win the race for a GPU, after the operator has planned."""
        machine = self._pick_machine()
        self._fleet.reconcile()
        if self._fleet.nodes.list_free_gpus(machine) and not machine.is_cordoned:
            self._note(f"run another workload on {machine.name}")
            self._fleet.add_foreign_pod(machine.name)

    def _add_ensemble(self) -> None:
        name = f"e{next(self._numbers)}"
        choose = self._random.choice
        models = choose(((SMALL,), (SMALL,), (SMALL,), (LARGE,), (LARGE, Model("second", LARGE.memory_mib))))
        spec = dict(choose(_OBJECTIVES if len(models) == 1 else _OBJECTIVES[:2]))
        spec["rollout"] = {"progressTimeoutSeconds": choose((120, 900))}
        spec["rollout"] |= choose(({}, {}, {}, {"strategy": "Recreate"}, {"replan": "Never"}, {"maxSurge": 1}))
        spec |= choose(({}, {}, {}, {"placement": {"priorityClassName": "high"}, "preemption": "LowerPriority"}))
        profiled = choose(((), (A100,), (*GPU_TYPES.values(),)))
        if models == (SMALL,) and "objective" not in spec and self._random.random() < 0.3:
            spec["devices"] = {"kinds": ["CPU"], "max": 1}
        self._fleet.add_ensemble(name, *models, profiled=profiled, **spec)
        self._fleet.loads[name] = choose(_LOADS)
        types = [gpu.name for gpu in profiled]
        self._note(f"add {name} with {models}, {spec}, {self._fleet.loads[name]} rows/s and profiles on {types}")

    def _delete_ensemble(self) -> None:
        name = self._pick_ensemble()
        self._note(f"delete {name}")
        self._fleet.delete_ensemble(name)

    def _delete_pod(self) -> None:
        pods = self._fleet.list_pods(self._pick_ensemble())
        if pods:
            pod = self._random.choice(pods)
            self._note(f"delete pod {pod['metadata']['name']}")
            self._fleet.api.terminate(pod)

    def _change_load(self) -> None:
        name = self._pick_ensemble()
        self._fleet.loads[name] = self._random.choice(_LOADS)
        self._note(f"send {self._fleet.loads[name]} rows/s to {name}")

    def _scale(self) -> None:
        name = self._pick_ensemble()
        spec = self._fleet.get_ensemble(name)["spec"]
        if "autoscaling" not in spec:
            replicas = self._random.randint(0, 3)
        elif spec["autoscaling"].get("scaleToZero"):
            replicas = 1 - spec.get("replicas", 1)
        else:
            return
        self._note(f"scale {name} to {replicas}")
        self._fleet.edit(name, replicas=replicas)

    def _roll_out(self) -> None:
        name = self._pick_ensemble()
        image = f"{self._random.choice(_IMAGES)}:{next(self._numbers)}"
        self._note(f"roll out {image} to {name}")
        self._fleet.roll_out(name, image)

    def _end_faults(self) -> None:
        """End all faults except the broken nodes, which nobody repairs."""
        self._note("end the faults")
        for machine in self._fleet.nodes.machines.values():
            machine.slowdowns.clear()
        self._fleet.nodes.is_registry_down = False
        self._fleet.single_connections.clear()
        for name in self._fleet.list_ensembles():
            spec = self._fleet.get_ensemble(name)["spec"]
            if not is_good_image(spec.get("placement", {}).get("image", "")):
                self._fleet.roll_out(name, "runtime:repaired")
            if spec.get("replicas") == 0:
                self._fleet.edit(name, replicas=1)

    def _settle(self) -> bool:
        """Run until the pods on healthy nodes have not changed for a while. Return False if that does not happen."""
        fleet = self._fleet
        fleet.run(120)
        started = changed = fleet.api.seconds
        pods = self._list_healthy_pods()
        while fleet.api.seconds - changed < _QUIET_SECONDS:
            if fleet.api.seconds - started > _SETTLING_SECONDS:
                return False
            self._run_round(is_quiet=fleet.api.seconds - changed > 60)
            if pods != (pods := self._list_healthy_pods()):
                changed = fleet.api.seconds
        return True

    def _run_round(self, *, is_quiet: bool) -> None:
        round_seconds = 100 if is_quiet and not self._is_any_pod_changing() else 10
        self._fleet.run(round_seconds, round_seconds)

    def _is_any_pod_changing(self) -> bool:
        """Return whether a pod has yet to start, fail twice or terminate. Long rounds would use up its deadline."""
        pods = self._fleet.api.list_objects("Pod")
        own = [pod for pod in pods if is_serving_pod(pod) or is_profiler(pod) or is_preflight_pod(pod)]
        return any(map(self._fleet.nodes.is_starting, own)) or not all(map(is_live, own))

    def _list_healthy_pods(self) -> set[str]:
        """Return the UIDs of the serving pods. A replica with a pod on a broken node counts once, and for good."""
        pods = [pod for pod in self._fleet.api.list_objects("Pod") if is_serving_pod(pod)]
        broken_nodes = {name for name, machine in self._fleet.nodes.machines.items() if machine.is_broken}
        for pod in pods:
            if any(node in broken_nodes for node, _ in list_pod_slots(pod)):
                self._broken_sets.add(get_pod_set(pod))
        healthy = {pod["metadata"]["uid"] for pod in pods if get_pod_set(pod) not in self._broken_sets}
        return healthy | {name for _, name in self._broken_sets}


class _ErrorLog(logging.Handler):
    """Collects the exceptions that the operator catches to protect other ensembles."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.violations: list[InvariantError] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.violations.append(InvariantError("unexpected error", self.format(record)))


def simulate(
    seed: int,
    log: Callable[[str], None] = lambda line: None,
    *,
    is_ordinary: bool = False,
    is_differential: bool = False,
) -> list[InvariantError]:
    """Run the history of a seed, and return its violations."""
    errors = _ErrorLog()
    operator_logger = logging.getLogger("ensemble_operator")
    operator_logger.addHandler(errors)
    try:
        with simulate_fleet() as fleet:
            if is_differential:
                return compare_with_deployment(fleet, seed, log) + errors.violations
            history = OrdinaryHistory if is_ordinary else History
            return history(fleet, seed, log).run() + errors.violations
    finally:
        operator_logger.removeHandler(errors)


def main() -> int:
    parser = argparse.ArgumentParser(description="Runs random histories, and prints each seed that violates something.")
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=sys.maxsize, help="stop after this many seeds")
    parser.add_argument("--seconds", type=float, default=60.0, help="stop after this time")
    parser.add_argument("--verbose", action="store_true", help="print the steps and the operator's log")
    parser.add_argument("--ordinary", action="store_true", help="simulate small nodes, quotas and mistaken edits")
    parser.add_argument("--differential", action="store_true", help="compare an ensemble with a Deployment")
    options = parser.parse_args()
    threadpool_limits(1)  # as in the operator; on a busy machine, BLAS threads make planning many times slower
    if options.verbose:
        logging.basicConfig(level=logging.INFO, stream=sys.stdout)

    deadline = time.monotonic() + options.seconds
    failures: Counter[str] = Counter()
    count = 0
    while count < options.seeds and time.monotonic() < deadline:
        seed = options.first_seed + count
        log = print if options.verbose else lambda line: None
        violations = simulate(seed, log, is_ordinary=options.ordinary, is_differential=options.differential)
        for violation in {violation.invariant: violation for violation in reversed(violations)}.values():
            failures[violation.invariant] += 1
            print(f"seed {seed}: {violation}", flush=True)
        count += 1
    print(f"{count} seeds; failures: {dict(failures)}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
