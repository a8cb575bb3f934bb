"""`ensemblectl partition`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from ensemble_operator.cli.output import OutputFormat, emit, save_html
from ensemble_operator.local.partitioning import partition_model
from ensemble_operator.reports.partition import render_partition, render_partition_html
from ensemble_runtime.config import Partition


def show_partition(
    file: Path,
    partition: Partition,
    devices: Sequence[str],
    *,
    simulated: str | None,
    rows: int,
    shapes: Mapping[str, tuple[int, ...]],
    html: Path | None,
    output: OutputFormat,
) -> None:
    """Print the schedule that `partition_model` finds."""
    report = partition_model(file, partition, devices, simulated=simulated, rows=rows, shapes=shapes)
    if html is not None:
        save_html(html, render_partition_html(file.name, report))
    emit(output, report, lambda: render_partition(file.name, report))
