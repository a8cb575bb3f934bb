"""`ensemblectl evaluate`."""

from __future__ import annotations

from pathlib import Path

from ensemble_runtime.errors import DataError
from ensemblectl.checking.evaluate.ensemble import EvaluateOptions, evaluate_ensemble, write_evaluation
from ensemblectl.checking.evaluate.evaluator import Evaluator
from ensemblectl.checking.evaluate.rendering import render_evaluation, render_evaluation_html
from ensemblectl.checking.evaluate.worst_files import make_thumbnails
from ensemblectl.checking.verify.reweighting import reweight_samples
from ensemblectl.cli.output import OutputFormat, emit, save_html
from ensemblectl.util.integration_registry import find_hook
from ensemblectl.util.manifests.files import read_manifest


def show_evaluation(file: Path, options: EvaluateOptions, html: Path | None, output: OutputFormat) -> None:
    """Evaluate an ensemble, print each member's contribution, and edit the manifest if requested.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data does not match the inputs.
    """
    manifest = read_manifest(file, to_evaluate=True)
    transform_types = [transform.type for transform in manifest.ensemble.spec.transforms or ()]
    evaluator: Evaluator | None = find_hook("evaluator", transform_types[:1])
    if evaluator is not None:
        if html is not None:
            raise DataError(f"--html: does not apply to an ensemble with the transform {transform_types[0]}; remove it")
        result = evaluator(manifest, options)
        emit(output, result.document, result.render)
        if options.write:
            result.write(file)
        return
    evaluation = evaluate_ensemble(file, options)
    emit(output, evaluation.report, lambda: render_evaluation(evaluation.report))
    if html is not None:
        thumbnails = make_thumbnails(evaluation.report, evaluation.predictions.held_out.files)
        save_html(html, render_evaluation_html(evaluation.name, evaluation.report, thumbnails))
    if options.write:
        try:
            write_evaluation(file, evaluation, options)
        finally:  # the weights stay if no cascade can be written
            reweight_samples(file, manifest.ensemble.spec)
