"""One history for each invariant in `harm`, in which the operator of 0.6.0 violates it.

As a program, it prints the invariants that their histories violate.
"""

from __future__ import annotations

from support.fleet.cluster import Fleet, simulate_fleet
from support.fleet.hardware import A100, LARGE, T4
from support.fleet.invariants import InvariantError, Invariants


def _roll_out_after_a_missed_deadline(fleet: Fleet) -> None:
    fleet.add_node("node", A100, 8)
    fleet.add_ensemble("model", rollout={"progressTimeoutSeconds": 60})
    fleet.run(30)
    fleet.nodes.is_registry_down = True
    fleet.edit("model", replicas=2)
    fleet.run(80)
    fleet.edit("model", replicas=1, placement={"image": "runtime:2"})
    fleet.run(30)


def _start_beside_a_surplus(fleet: Fleet) -> None:
    fleet.add_node("node", A100, 3)
    fleet.add_ensemble("busy", objective={"p99Ms": 400}, autoscaling={"maxDevices": 3})
    fleet.loads["busy"] = 3000
    fleet.run(60)
    fleet.add_ensemble("new")
    fleet.run(120, round_seconds=10)


def _add_a_broken_node_that_one_ensemble_finds(fleet: Fleet) -> None:
    fleet.add_node("bad", A100, is_broken=True)
    fleet.add_node("t4", T4, 2)
    fleet.add_ensemble("first")
    fleet.add_ensemble("second")
    fleet.run(120)


def _scale_up_beside_a_quiet_ensemble(fleet: Fleet) -> None:
    fleet.add_node("a100", A100, 2)
    fleet.add_ensemble("quiet", objective={"goal": "FewestDevices", "rate": 5})
    fleet.add_ensemble("large", LARGE)
    fleet.run(30)
    fleet.add_node("t4", T4)
    fleet.edit("large", replicas=2)
    fleet.run(30)


HISTORIES = {
    "last replica stopped": _roll_out_after_a_missed_deadline,
    "down beside a surplus": _start_beside_a_surplus,
    "optional move to an avoided node": _add_a_broken_node_that_one_ensemble_finds,
    "optional move to slower devices": _scale_up_beside_a_quiet_ensemble,
}


def run_history(invariant: str) -> list[InvariantError]:
    """Return all violations in the history of an invariant."""
    with simulate_fleet() as fleet:
        invariants = Invariants(fleet)
        HISTORIES[invariant](fleet)
    return invariants.violations


def main() -> None:
    for invariant in HISTORIES:
        if any(violation.invariant == invariant for violation in run_history(invariant)):
            print(invariant)


if __name__ == "__main__":
    main()
