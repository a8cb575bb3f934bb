"""`ensemblectl evaluate`."""

from __future__ import annotations

from pathlib import Path

from ensemble_operator.cli.output import OutputFormat, emit, save_html
from ensemble_operator.evaluation.ensemble import EvaluateOptions, evaluate_ensemble, write_evaluation
from ensemble_operator.reports.evaluation import render_evaluation, render_evaluation_html


def show_evaluation(file: Path, options: EvaluateOptions, html: Path | None, output: OutputFormat) -> None:
    """Evaluate an ensemble, print each member's contribution, and edit the manifest if requested.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data does not match the inputs.
    """
    evaluation = evaluate_ensemble(file, options)
    emit(output, evaluation.report, lambda: render_evaluation(evaluation.report))
    if html is not None:
        save_html(html, render_evaluation_html(evaluation.name, evaluation.report))
    if options.write:
        write_evaluation(file, evaluation, options)
