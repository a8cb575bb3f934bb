"""Random histories of a fleet. CONTRIBUTING.md explains how to run more, and how to replay one."""

import os
import re
import subprocess
import sys

import pytest

from support.fleet.differential import PLAIN_SEEDS, REGRESSION_SEEDS
from support.fleet.harmful_histories import HISTORIES, run_history
from support.fleet.ordinary import FIXED_HISTORIES, run_fixed_history
from support.fleet.simulation import simulate
from support.releases import RELEASE_10, ROOT, extract_release
from support.seeds import read_seed

FIRST_SEED = read_seed() or 0
SEEDS_THAT_FOUND_FAULTS = (6, 130, 176, 241, 6100097, 6200417)
SEEDS = sorted({*range(FIRST_SEED, FIRST_SEED + 20), *SEEDS_THAT_FOUND_FAULTS})
RELEASE_WITH_FINDINGS = "5f9acb54"
RELEASE_THAT_DID_HARM = "f7ceee30"
RELEASE_WORSE_THAN_A_DEPLOYMENT = "91e13555"
RELEASE_THAT_PREDICTED_CPU_PLACEMENT = "72232c88"
RELEASE_WITH_GAPS = "ce7b9f9c"
GPU_FAULTS = {
    224: "a pod is pinned to a forbidden node",
    290: "an eviction leaves a gap",
    1466: "less available than a Deployment",  # an update while the device plugin is down
    2355: "an eviction stays blocked",
}
"""By seed, what that release violates on GPU nodes."""
DRAIN_FAULTS = {
    2096: "an eviction leaves a gap",  # the leader is evicted
    3819: "a spot node vanishes with an endpoint",
    3896: "evictions take more replicas than a Deployment's",
    6435: "an eviction leaves a gap",  # the leader crashes beside a standby
    34714: "less spread over zones than a Deployment",
}
"""By seed, what 0.10.0 violates."""
DIFFERENTIAL_SEEDS = sorted({*range(FIRST_SEED, FIRST_SEED + 6), *PLAIN_SEEDS, *REGRESSION_SEEDS, *DRAIN_FAULTS})
PREEMPTION_HISTORY = """
from support.fleet.cluster import simulate_fleet
from support.fleet.hardware import A100
from support.fleet.invariants import Invariants

with simulate_fleet() as fleet:
    invariants = Invariants(fleet)
    fleet.add_node("node", A100, 4)
    fleet.add_ensemble("older", replicas=3)
    fleet.add_ensemble("younger")
    fleet.run(60)
    fleet.add_ensemble("urgent", preemption="LowerPriority", placement={"priorityClassName": "high"})
    fleet.run(60)
print(*invariants.violations)
"""
"""A history that is too rare among the random ones."""


def run_with_earlier_release(directory, *arguments, release=RELEASE_WITH_FINDINGS):
    source = extract_release(release, directory)
    paths = (source / "operator", source / "runtime", ROOT / "tests")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))}
    return subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True, check=False)


@pytest.mark.lengthy
@pytest.mark.parametrize("seed", SEEDS)
def test_invariants_hold(seed):
    assert simulate(seed) == []


@pytest.mark.lengthy
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 6))
def test_invariants_hold_on_an_ordinary_cluster(seed):
    assert simulate(seed, is_ordinary=True) == []


@pytest.mark.lengthy
@pytest.mark.parametrize("invariant", FIXED_HISTORIES)
def test_ordinary_history_that_failed_holds(invariant):
    assert run_fixed_history(invariant) == []


@pytest.mark.lengthy
def test_invariants_of_an_ordinary_cluster_fire_on_an_earlier_release(tmp_path):
    run = run_with_earlier_release(tmp_path, "-m", "support.fleet.ordinary", release=RELEASE_WORSE_THAN_A_DEPLOYMENT)

    assert run.stdout.splitlines() == list(FIXED_HISTORIES), run.stdout + run.stderr


@pytest.mark.lengthy
@pytest.mark.parametrize("seed", DIFFERENTIAL_SEEDS)
def test_ensemble_is_no_worse_than_a_deployment(seed):
    assert simulate(seed, is_differential=True) == []


@pytest.mark.lengthy
def test_comparison_with_a_deployment_fails_on_an_earlier_release(tmp_path):
    arguments = (
        "-m",
        "support.fleet.simulation",
        "--differential",
        "--first-seed",
        "7",
        "--seeds",
        "6",
        "--seconds",
        "3600",
    )

    run = run_with_earlier_release(tmp_path, *arguments, release=RELEASE_THAT_PREDICTED_CPU_PLACEMENT)

    assert set(re.findall(r"^seed \d+: ([^:]+):", run.stdout, re.MULTILINE)) >= {
        "less available than a Deployment",
        "less updated than a Deployment",
        "more nodes than a Deployment",
    }, run.stdout + run.stderr


@pytest.mark.lengthy
@pytest.mark.parametrize(("release", "faults"), [(RELEASE_WITH_GAPS, GPU_FAULTS), (RELEASE_10, DRAIN_FAULTS)])
def test_outages_admission_and_evictions_fail_on_an_earlier_release(tmp_path, release, faults):
    program = (
        "from support.fleet.simulation import simulate\n"
        f"for seed in {list(faults)}: print(simulate(seed, is_differential=True)[0].invariant)"
    )

    run = run_with_earlier_release(tmp_path, "-c", program, release=release)

    assert run.stdout.splitlines() == list(faults.values()), run.stdout + run.stderr


@pytest.mark.slow
@pytest.mark.timeout(1800)  # 45 histories need minutes of CPU time, and the workers share the cores
def test_simulation_finds_the_faults_of_an_earlier_release(tmp_path):
    run = run_with_earlier_release(tmp_path, "-m", "support.fleet.simulation", "--seeds", "45", "--seconds", "3600")

    assert set(re.findall(r"^seed \d+: ([^:]+):", run.stdout, re.MULTILINE)) >= {
        "profiling stuck beside free GPUs",
        "pods stuck beside free GPUs",
        "good revision rolled back",
        "rate overstated",
        "growth before a minimum",
    }, run.stdout + run.stderr


@pytest.mark.slow
def test_invariants_find_the_preemption_order_of_an_earlier_release(tmp_path):
    run = run_with_earlier_release(tmp_path, "-c", PREEMPTION_HISTORY)

    assert "younger lost its only replica, and older kept several" in run.stdout, run.stdout + run.stderr


@pytest.mark.lengthy
@pytest.mark.parametrize("invariant", HISTORIES)
def test_history_that_did_harm_does_none(invariant):
    assert run_history(invariant) == []


@pytest.mark.lengthy
def test_invariants_find_the_harm_of_an_earlier_release(tmp_path):
    run = run_with_earlier_release(tmp_path, "-m", "support.fleet.harmful_histories", release=RELEASE_THAT_DID_HARM)

    assert run.stdout.splitlines() == list(HISTORIES), run.stdout + run.stderr
