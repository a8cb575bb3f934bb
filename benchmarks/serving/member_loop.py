"""Twelve members on simulated GPUs: a saved `predict` that calls them in a loop, beside the rule Mean."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import torch
import yaml

import ensemblectl
from benchmarks.harness.common import Effort, Report, alternate, main, ratio, verdict
from benchmarks.harness.load import Target, wrk
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import ask, free_port, start_up
from benchmarks.planner import simulated

COSTS = simulated.members(12)
GPU_COUNTS = (4, 12)
CONNECTIONS = 64
FEATURES = 8
CLASSES = 10
WARM_SECONDS = 2
TIMEOUT_SECONDS = 300
MIN_RATIO = 0.9
RULE, LOOP = "rule", "loop"
RECORDS = [{"x": row} for row in np.random.default_rng(0).normal(size=(64, FEATURES)).round(4).tolist()]


def to_row(record: Mapping[str, Any]) -> torch.Tensor:
    """Return the input of each member."""
    return torch.tensor([record["x"]])


def save_ensembles(folder: Path) -> dict[str, Path]:
    """Save the same networks in both forms, and return the manifests."""
    torch.manual_seed(0)
    networks = {name: torch.nn.Linear(FEATURES, CLASSES).eval() for name in COSTS}

    def predict(record: Mapping[str, Any]) -> Any:
        row = to_row(record)
        with torch.no_grad():
            scores = [network(row) for network in networks.values()]
        return torch.cat(scores).mean(dim=0).tolist()

    members = {name: (network, to_row) for name, network in networks.items()}
    return {
        RULE: ensemblectl.save(folder / RULE, members, data=RECORDS, verify=False).manifest,
        LOOP: ensemblectl.save(folder / LOOP, networks, predict=predict, data=RECORDS, verify=False).manifest,
    }


def build_profile(member: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ModelProfile that gives a member its simulated cost."""
    cost = COSTS[member["name"]]
    points = []
    for size in simulated.SIZES:
        points.append({"batchSize": size, "seconds": cost.seconds(size), "memoryMib": cost.memory >> 20})
    return {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "ModelProfile",
        "metadata": {"name": member["name"]},
        "spec": {"model": {"sha256": member["model"]["sha256"]}, "deviceType": simulated.KIND, "points": points},
    }


@contextmanager
def serve_on_simulated_gpus(manifest: Path, count: int) -> Iterator[Target]:
    """Run `up` on a copy of a manifest that has the devices and their profiles, and yield the requests."""
    ensemble = yaml.safe_load(manifest.read_text())
    gpus = {"type": simulated.KIND, "count": count, "memoryMib": simulated.MEMORY >> 20}
    ensemble["spec"]["devices"] = {"simulated": [gpus]}
    copy = manifest.with_name("simulated.yaml")
    copy.write_text(yaml.safe_dump_all([ensemble, *map(build_profile, ensemble["spec"]["members"])]))

    port = free_port()
    url = f"http://127.0.0.1:{port}/v1/models/{ensemble['metadata']['name']}:predict"
    bodies = [json.dumps({"instances": [record]}).encode() for record in RECORDS]
    requests = Target(url, {"Content-Type": "application/json"}, bodies[0], bodies[1:])
    with closing(start_up(copy, port)) as server:
        server.first_answer(requests, TIMEOUT_SECONDS)
        yield requests


def require_planned_calls(targets: Mapping[str, Target]) -> None:
    """Raise RuntimeError if the responses differ. A simulated member returns other values than its original model."""
    rule, loop = (json.loads(ask(targets[side], TIMEOUT_SECONDS))["predictions"] for side in (RULE, LOOP))
    if not np.allclose(rule, loop, atol=1e-4):
        raise RuntimeError("the loop does not return the mean of the simulated members")


def measure_rate(requests: Target, seconds: float) -> float:
    """Return the requests per second."""
    return wrk(requests, CONNECTIONS, seconds, WARM_SECONDS).per_second


def compare_with_rule(manifests: Mapping[str, Path], gpus: int, effort: Effort) -> list[str]:
    """Return the table's row for a number of GPUs."""
    with ExitStack() as servers:
        targets = {side: servers.enter_context(serve_on_simulated_gpus(path, gpus)) for side, path in manifests.items()}
        require_planned_calls(targets)
        sides = {side: partial(measure_rate, requests, effort.seconds) for side, requests in targets.items()}
        rates = alternate(sides, effort.rounds)
    rate_ratio = ratio(rates[LOOP], rates[RULE])
    medians = [f"{median(rates[side]):,.0f}" for side in (LOOP, RULE)]
    return [str(gpus), *medians, f"{rate_ratio:.2f} ({verdict(rate_ratio, MIN_RATIO)})"]


def measure_member_loop(effort: Effort) -> Report:
    """Measure both forms on each number of GPUs."""
    with fresh_profiles() as scratch:
        manifests = save_ensembles(scratch)
        rows = [compare_with_rule(manifests, gpus, effort) for gpus in GPU_COUNTS]
    method = (
        f"`save` gets {len(COSTS)} torch modules, either with a `predict` that calls them in a loop and averages their "
        "outputs, or with a preprocessing function and the rule Mean. The GPUs are simulated: a batch sleeps for 5 to "
        f"20 ms, and for 0.5 to 3 ms more for each row. wrk posts single JSON records over {CONNECTIONS} connections. "
        f"The figures are medians of {effort.rounds} alternating runs of {effort.seconds:g} s."
    )
    return Report(method, ("simulated GPUs", "requests/s of the loop", "of the rule", "ratio"), rows)


if __name__ == "__main__":
    main(measure_member_loop, seconds=6)
