"""`ensemblectl optimize`."""

from __future__ import annotations

from pathlib import Path

from ensemble_operator.cli.output import OutputFormat, emit
from ensemble_operator.evaluation.precisions import OptimizeOptions, optimize_precisions
from ensemble_operator.messages import note
from ensemble_operator.reports.optimization import render_optimization


def show_optimization(file: Path, options: OptimizeOptions, output: OutputFormat, *, write: bool) -> None:
    """Choose each member's precision, print the report, and edit the manifest if requested.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data is unfit or too small.
    """
    optimization = optimize_precisions(file, options)
    emit(output, optimization.report, lambda: render_optimization(optimization.report))
    if write:
        optimization.write(file)
    elif output is OutputFormat.TABLE and optimization.report["speedup"] > 1:
        note(f"add --write to save these precisions in {file}")
