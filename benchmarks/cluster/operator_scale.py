"""Measures a full resync, memory and idle cost of the operator with 1,000 ensembles on 1,000 nodes.

With `--autoscale`, every ensemble is autoscaled and its pods are polled. That needs root, for a network namespace.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import time
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import psutil

from benchmarks.cluster import operator_pods
from benchmarks.cluster.operator_bed import bed, members
from benchmarks.harness.common import Effort, Report, main
from ensemble_operator.controller.policy.autoscaling import POLL_SECONDS
from ensemble_operator.controller.settings import Settings
from support.testbed import enclosure
from support.testbed.binaries import CONTROL_PLANE, provide
from support.testbed.controlplane import ADMIN, ControlPlane
from support.testbed.operating import Operator, Space
from support.testbed.processes import wait_for

COUNT = 1000
RESYNC_SECONDS, MEMORY_MIB, IDLE_SHARE = 15.0, 512.0, 0.05
REST_SECONDS = 60.0
AUTOSCALING = {"objective": {"p99Ms": 500}, "autoscaling": {"maxDevices": 4}}
POLLING_SHARE, POLLING_SECONDS = 0.25, 120.0


def benchmark(effort: Effort) -> Report:
    """Start all ensembles, restart the operator, and observe it while idle."""
    with bed(COUNT) as (kwok, space), Operator(kwok.plane) as operator:
        began = time.monotonic()
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda i: space.apply(f"ensemble-{i:04}", members(i)), range(COUNT)))
        wait_for(lambda: ready(space) == COUNT, "all ensembles ready", 1800)
        made = time.monotonic() - began
        operator.idle(5.0)
        memory = peak = resident(operator)

        operator.program.kill()
        server = psutil.Process(kwok.plane.apiserver.pid)
        server_cpu = sum(server.cpu_times()[:2])
        mark, began = kwok.plane.mark(), time.monotonic()
        operator.start()
        operator.idle(3.0)
        resync = time.monotonic() - began - 3.0
        resync_cpu = processor(operator)
        server_cpu = sum(server.cpu_times()[:2]) - server_cpu
        peak = max(peak, resident(operator))
        memory = max(memory, peak)
        time.sleep(5)
        before, now = processor(operator), time.monotonic()
        time.sleep(REST_SECONDS)
        share = (processor(operator) - before) / (time.monotonic() - now)
        written = writes(kwok.plane, mark)
    rows = [
        ["creation, from the first apply to the last pod ready", f"{made:.0f} s", ""],
        ["full resync after a restart", f"{resync:.1f} s", verdict(resync, RESYNC_SECONDS, "s")],
        ["CPU time until 3 s after that: operator, API server", f"{resync_cpu:.1f} s, {server_cpu:.1f} s", ""],
        ["memory, both processes", f"{memory:.0f} MiB", verdict(memory, MEMORY_MIB, "MiB")],
        ["CPU at rest", f"{100 * share:.1f} % of a core", verdict(100 * share, 100 * IDLE_SHARE, "%")],
        ["writes since the restart", told(written), verdict(written.total(), 0, "")],
    ]
    method = (
        f"{COUNT} ensembles of two of 20 models on {COUNT} nodes of 8 GPUs (KWOK). The resync is from the start of the "
        f"operator's process until no cycle is left to do; it is watched at rest for {REST_SECONDS:.0f} s."
    )
    return Report(method, ["figure", "measured", "limit"], rows)


def benchmark_autoscaling(effort: Effort) -> Report:
    """Start all ensembles with autoscaling, and observe the operator under steady traffic and during a burst."""
    subprocess.run(["ip", "route", "add", "local", operator_pods.NETWORK, "dev", "lo"], check=True)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    subprocess.Popen([sys.executable, operator_pods.__file__])  # it ends with the enclosure
    server = f"http://127.0.0.1:{operator_pods.PORT}"

    def count_polls() -> int:
        with urllib.request.urlopen(f"{server}/polls") as response:
            return int(json.load(response))

    def watch(seconds: float) -> tuple[float, float]:
        """Return the operator's share of a core, and its polls per second."""
        before, polls, began = processor(operator), count_polls(), time.monotonic()
        time.sleep(seconds)
        elapsed = time.monotonic() - began
        return (processor(operator) - before) / elapsed, (count_polls() - polls) / elapsed

    with (
        bed(COUNT) as (kwok, space),
        Operator(kwok.plane, debounce_seconds=Settings.model_fields["debounce_seconds"].default) as operator,
    ):
        began = time.monotonic()
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda i: space.apply(f"ensemble-{i:04}", members(i), **AUTOSCALING), range(COUNT)))
        wait_for(lambda: ready(space) == COUNT, "all ensembles ready", 3600)
        made, memory = time.monotonic() - began, resident(operator)
        time.sleep(15)
        share, polls = watch(POLLING_SECONDS)
        memory = max(memory, resident(operator))
        urllib.request.urlopen(f"{server}/burst", b"").close()
        busy_share, _ = watch(REST_SECONDS)
        scaled = {e["involvedObject"]["name"] for e in space.events() if e["reason"] in ("ScaledUp", "Resized")}
        memory = max(memory, resident(operator))
    if polls < 0.9 * COUNT / POLL_SECONDS or not scaled:
        raise RuntimeError(f"the operator polled {polls:.0f} pods per second, and scaled {len(scaled)} ensembles")
    rows = [
        ["creation, from the first apply to the last pod ready", f"{made:.0f} s", ""],
        ["memory, both processes", f"{memory:.0f} MiB", verdict(memory, MEMORY_MIB, "MiB")],
        ["load polls", f"{polls:.0f} per second", ""],
        ["CPU under steady traffic", f"{100 * share:.1f} % of a core", verdict(100 * share, 100 * POLLING_SHARE, "%")],
        [f"CPU in a minute in which {len(scaled)} ensembles scale up", f"{100 * busy_share:.1f} % of a core", ""],
    ]
    method = (
        f"{COUNT} autoscaled ensembles of two of 20 models on {COUNT} nodes of 8 GPUs (KWOK). One HTTP server reports "
        f"Poisson traffic for each pod's address. Steady traffic is watched for {POLLING_SECONDS:.0f} s, which "
        "includes the status updates for `observedRate`."
    )
    return Report(method, ["figure", "measured", "limit"], rows)


def ready(space: Space) -> int:
    """Count the serving ensembles. Pods that KWOK leaves unready, as happens at this scale, are retried."""
    for pod in space.pods():
        seen = {c["type"]: c["status"] for c in pod["status"].get("conditions", ())}
        if pod["status"].get("phase") == "Running" and seen.get("Ready") == "False":
            space.plane.admin.delete(f"/api/v1/namespaces/{space.namespace}/pods/{pod['metadata']['name']}")
    path = f"/apis/ensembles.dev/v1alpha1/namespaces/{space.namespace}/inferenceensembles"
    time.sleep(5)
    return sum(bool(e.get("status", {}).get("readyReplicas")) for e in space.plane.admin.items(path))


def tree(operator: Operator) -> list[psutil.Process]:
    """The operator's processes."""
    first = psutil.Process(operator.program.pid)
    return [first, *first.children(recursive=True)]


def resident(operator: Operator) -> float:
    """Return the memory of all its processes in MiB; shared pages count once."""
    return sum(process.memory_full_info().pss for process in tree(operator)) / 2**20


def processor(operator: Operator) -> float:
    """Return the CPU seconds so far."""
    return sum(sum(process.cpu_times()[:2]) for process in tree(operator))


def writes(plane: ControlPlane, since: int) -> Counter[str]:
    """Count the operator's and KWOK's writes by resource; the leases are node leases, which KWOK renews."""
    made = (r for r in plane.requests(ADMIN, since) if r.verb not in ("get", "list", "watch"))
    return Counter(f"{r.verb} {r.resource}" for r in made if r.resource != "leases")


def told(counts: Counter[str]) -> str:
    """Format the total and the breakdown."""
    return ", ".join((str(counts.total()), *(f"{what} {count}" for what, count in counts.most_common())))


def verdict(value: float, limit: float, unit: str) -> str:
    """Format a target and whether it is met."""
    return f"at most {limit:g} {unit}".strip() + (": met" if value <= limit else ": missed")


if __name__ == "__main__":
    if "--autoscale" in sys.argv and not enclosure.inside():
        provide((*CONTROL_PLANE, "kwok"), print)
        enclosure.enter([sys.executable, *sys.orig_argv[1:]], [])
    if len(sys.argv) > 1 and sys.argv[1].isdigit():
        COUNT = int(sys.argv.pop(1))
    if "--autoscale" in sys.argv:
        sys.argv.remove("--autoscale")
        main(benchmark_autoscaling, variant="autoscale")
    else:
        main(benchmark)
