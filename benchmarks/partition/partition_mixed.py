"""The benchmark of `partition.py` for deeper GRUs, and for stacks whose layers differ in type and width."""

from __future__ import annotations

from benchmarks.harness.common import Effort, Report, main
from benchmarks.partition.partition import measured
from benchmarks.partition.recurrent_models import mixed


def partition_mixed(effort: Effort) -> Report:
    """Benchmark the heterogeneous stacks."""
    return measured(mixed(), effort)


if __name__ == "__main__":
    main(partition_mixed, seconds=0.25)
