"""`ensemblectl partition`."""

from __future__ import annotations

from pathlib import Path

from ensemble_runtime.commands.messages.partition import PartitionReport
from ensemblectl.checking.partition.rendering import render_partition, render_partition_html
from ensemblectl.cli.output import OutputFormat, emit, save_html


def show_partition(file: Path, report: PartitionReport, html: Path | None, output: OutputFormat) -> None:
    """Print the schedule that `partition_model` finds."""
    if html is not None:
        save_html(html, render_partition_html(file.name, report))
    emit(output, report, lambda: render_partition(file.name, report))
