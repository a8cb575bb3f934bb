"""Throughput with and without added devices of another speed, for scans, photos and plain rows.

The devices are simulated and only sleep, so all servers of a workload are measured at the same time.
Needs scikit-learn, for its sample photo.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import numpy as np

from benchmarks.harness.clients import measure_request_rate
from benchmarks.harness.common import Effort, Report, main, progress, verdict
from benchmarks.harness.load import Target, infer
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.serving import runtime
from benchmarks.harness.simulation import (
    NAME,
    Document,
    declare_member,
    declare_profile,
    plan_simulated,
)
from benchmarks.workloads.photos import encode_photo
from ensemble_operator.planner import Plan
from ensemble_runtime.config import RuntimeConfig

MEMBERS = ("a", "b", "c")
SLOW_DEVICES = 6
SLOWDOWNS = (4, 30, 1000)
WARM_UP_SECONDS = 3.0
MIN_RATIO = 0.95

Devices = tuple[tuple[int, int], ...]
"""The slowdown and the count of each device type."""
FAST: Devices = ((1, 1),)
SLOW: Devices = ((SLOWDOWNS[0], SLOW_DEVICES),)
COMPARISONS: list[tuple[Devices, Devices]] = [
    *((FAST, ((slowdown, SLOW_DEVICES),)) for slowdown in SLOWDOWNS),
    (SLOW, FAST),
]
"""The devices at first, and the added ones."""


@dataclass(frozen=True)
class Workload:
    """An ensemble without its members and devices, and its load."""

    name: str
    spec: Document
    batch_seconds: Mapping[int, float]
    """The time of a member on the fast device, by batch size."""
    build_request: Callable[[str], Target]
    """Takes the server's base URL."""
    clients: tuple[int, ...]


def build_photo_request(base: str) -> Target:
    return Target(f"{base}/v2/models/{NAME}/infer", {"Content-Type": "image/jpeg"}, encode_photo((160, 120)))


SCORES = [{"name": "y", "datatype": "FP32", "shape": [10]}]
SCANS = Workload(
    "scans",
    {
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 8, 8, 8]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [2, 8, 8, 8], "kind": "Regression"}],
        "transforms": [
            {"type": "SlidingWindows", "options": {"convention": "nnUNet", "overlap": 0.5, "channels": "First"}},
            {"type": "Flips", "options": {"axes": [0, 1, 2], "channels": "First"}},
        ],
        "combination": {"rule": "Mean"},
        "serving": {"queueRows": 8},
    },
    {1: 0.03},
    partial(infer, model=NAME, rows=np.ones((1, 1, 16, 8, 8), np.float32)),
    clients=(1, 2),
)
PHOTOS = Workload(
    "photos",
    {
        "inputs": [{"name": "x", "datatype": "UINT8", "shape": [64, 64, 3]}],
        "outputs": SCORES,
        "transforms": [{"type": "Photo"}],
        "serving": {"queueRows": 64},
    },
    {1: 0.04, 4: 0.07},
    build_photo_request,
    clients=(8, 48),
)
ROWS = Workload(
    "rows",
    {"inputs": [{"name": "x", "datatype": "FP32", "shape": [8]}], "outputs": SCORES},
    {1: 0.04, 8: 0.05},
    partial(infer, model=NAME, rows=np.ones((1, 8), np.float32)),
    clients=(16, 96),
)


def plan_workload(workload: Workload, devices: Devices) -> tuple[Plan, RuntimeConfig]:
    simulated = []
    profiles = []
    for slowdown, count in devices:
        device_type = f"slowdown-{slowdown}"
        simulated.append({"type": device_type, "count": count, "memoryMib": 24000})
        seconds = {size: slowdown * value for size, value in workload.batch_seconds.items()}
        profiles += [declare_profile(name, device_type, seconds) for name in MEMBERS]
    members = [declare_member(name, list(workload.batch_seconds)) for name in MEMBERS]
    return plan_simulated(workload.spec | {"members": members, "devices": {"simulated": simulated}}, profiles)


def join_devices(first: Devices, added: Devices) -> Devices:
    return tuple(sorted((*first, *added)))


def describe_devices(devices: Devices) -> str:
    ((slowdown, count),) = devices
    return f"{count} fast" if slowdown == 1 else f"{count}, {slowdown:,} times slower"


def compare_devices(workload: Workload, effort: Effort) -> list[list[str]]:
    """Return a line of the report for each comparison and number of clients."""
    inventories = {first for first, _ in COMPARISONS} | {join_devices(*pair) for pair in COMPARISONS}
    planned = {devices: plan_workload(workload, devices) for devices in sorted(inventories)}
    lines = []
    with ExitStack() as stack, ThreadPoolExecutor(len(planned)) as pool:
        servers = pool.map(stack.enter_context, [runtime(config) for _, config in planned.values()])
        bases = [base for base, _ in servers]
        targets = [[workload.build_request(base)] for base in bases]
        for clients in workload.clients:
            progress(f"{workload.name}: {clients} clients")
            load = partial(
                measure_request_rate, clients=clients, seconds=effort.seconds, warm_up_seconds=WARM_UP_SECONDS
            )
            rates = dict(zip(planned, pool.map(load, targets), strict=True))
            for first, added in COMPARISONS:
                together = join_devices(first, added)
                plan, _ = planned[together]
                ratio = rates[together] / rates[first]
                case = [workload.name, str(clients), describe_devices(first), describe_devices(added)]
                figures = [
                    f"{rates[first]:.3g}",
                    f"{rates[together]:.3g}",
                    f"{ratio:.2f} ({verdict(ratio, MIN_RATIO)})",
                ]
                lines.append([*case, str(len(plan.devices)), *figures])
    return lines


def benchmark(effort: Effort) -> Report:
    with fresh_profiles():
        lines = [line for workload in (SCANS, PHOTOS, ROWS) for line in compare_devices(workload, effort)]
    method = (
        f"{len(MEMBERS)} members on simulated devices, planned as by `ensemblectl up`. Each client has one request in "
        f"flight. After {WARM_UP_SECONDS:g} s, one run of {effort.seconds:g} s is measured. "
        "A scan has 3 patches and 8 flips, with a queue of 8 rows; a member needs 30 ms for a row on the fast device. "
        "Photos have a queue of 64 rows, and take 40 ms alone or 70 ms in a batch of 4. "
        "Plain rows have the default queue, and take 40 ms alone or 50 ms in a batch of 8. "
        "Tensors are small, so that the host is not the limit. No GPU was used."
    )
    header = ["workload", "clients", "devices", "added", "devices in the plan", "requests/s", "with the added", "ratio"]
    return Report(method, header, lines)


if __name__ == "__main__":
    main(benchmark, seconds=7, rounds=1)
