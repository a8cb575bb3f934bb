"""The saved functions of breadth.py on their first start, beside mosec. ONLY and MODELS work as they do there."""

from __future__ import annotations

from benchmarks.harness.common import Effort, Report, main
from benchmarks.workloads.breadth import FIRST_START, measure_workloads, select_workloads
from benchmarks.workloads.breadth_functions import FUNCTION_WORKLOADS


def measure_functions(effort: Effort) -> Report:
    """Measure the selected functions."""
    return measure_workloads(select_workloads(FUNCTION_WORKLOADS), (FIRST_START,), effort)


if __name__ == "__main__":
    main(measure_functions, seconds=4, rounds=1)
