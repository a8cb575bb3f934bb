"""Measures the time from applying an ensemble to its pods among 200 ensembles, and API requests per lifecycle."""

from __future__ import annotations

import math
import time

from benchmarks.cluster.operator_bed import bed, members, moments
from benchmarks.harness.common import Effort, Report, main
from support.testbed.operating import Operator, Space
from support.testbed.processes import wait_for

THERE, FRESH, NODES = 200, 100, 80
SECONDS = 2.0
LIFE = 60
"""Maximum API requests, excluding watches, in one ensemble's lifecycle."""


def benchmark(effort: Effort) -> Report:
    """Apply ensembles one after the other, twice a second."""
    with bed(NODES) as (kwok, space), Operator(kwok.plane) as operator:
        for i in range(THERE):
            space.apply(f"there-{i}", members(i))
        wait_for(lambda: len(space.pods()) == THERE, "the pods of the existing ensembles", 600)
        operator.idle(3.0)
        mark = kwok.plane.mark()
        for i in range(FRESH):
            space.apply(f"fresh-{i}", members(THERE + i))
            time.sleep(0.5)
        wait_for(lambda: len(space.pods()) == THERE + FRESH, "all pods", 120)
        operator.idle(3.0)
        applied = moments(kwok.plane, "inferenceensembles", 201, mark)
        created = moments(kwok.plane, "pods", 201, mark)
        seconds = sorted(
            min(moment for pod, moment in created.items() if pod.startswith(f"{name}-")) - begun
            for name, begun in applied.items()
        )
        p99 = seconds[math.ceil(0.99 * len(seconds)) - 1]
        requests = life(space, operator)
    rows = [
        ["apply to pod created, median", f"{seconds[len(seconds) // 2]:.2f} s", ""],
        [
            "apply to pod created, p99",
            f"{p99:.2f} s",
            f"at most {SECONDS:g} s: {'met' if p99 <= SECONDS else 'missed'}",
        ],
        [
            "API requests from creation to deletion",
            str(requests),
            f"at most {LIFE}: {'met' if requests <= LIFE else 'missed'}",
        ],
    ]
    method = (
        f"{THERE} ensembles of two of 20 models on {NODES} nodes of 8 GPUs (KWOK) are there, {FRESH} more are applied, "
        "two a second; times are the API server's own, from its audit log. A life: made, edited (rule), scaled to two "
        "copies, deleted; counted are the operator's requests but its watches and those for its Lease."
    )
    return Report(method, ["figure", "measured", "limit"], rows)


def life(space: Space, operator: Operator) -> int:
    """Count the operator's API requests from an ensemble's creation to its deletion."""
    before = asked(operator)
    space.apply("life", members(0))
    space.wait("life")
    space.apply("life", members(0), combination={"rule": "Mean"})
    space.wait("life", "Progressing", "False")
    space.apply("life", members(0), combination={"rule": "Mean"}, replicas=2)
    wait_for(lambda: space.status("life").get("readyReplicas") == 2, "two copies")
    space.delete("life")
    wait_for(lambda: not space.items("pods", "life"), "no pod")
    operator.idle(3.0)
    return int(asked(operator) - before)


def asked(operator: Operator) -> float:
    """Count the requests so far, excluding Lease renewals, which depend only on time."""
    name = "ensembles_operator_api_requests_total"
    return sum(n for key, n in operator.metrics().items() if key.startswith(name) and 'kind="Lease"' not in key)


if __name__ == "__main__":
    main(benchmark)
