"""The benchmark of `partition.py` for bidirectional, encoder-decoder and branched models."""

from __future__ import annotations

from benchmarks.harness.common import Effort, Report, main
from benchmarks.partition.partition import measured
from benchmarks.partition.recurrent_models import wide


def partition_wide(effort: Effort) -> Report:
    """Benchmark the wide models."""
    return measured(wide(), effort)


if __name__ == "__main__":
    main(partition_wide, seconds=0.25)
