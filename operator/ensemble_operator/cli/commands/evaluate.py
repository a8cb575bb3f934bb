"""`ensemblectl evaluate`."""

from __future__ import annotations

from pathlib import Path

from ensemble_operator.api.manifest import Manifest
from ensemble_operator.cli.output import OutputFormat, emit, save_html
from ensemble_operator.evaluation.ensemble import EvaluateOptions, evaluate_ensemble, write_evaluation
from ensemble_operator.integrations.nnunet.evaluation import evaluate_scans, write_patch_cascade
from ensemble_operator.integrations.nnunet.masks import is_nnunet
from ensemble_operator.manifest_file import read_manifest
from ensemble_operator.reports.evaluation import render_evaluation, render_evaluation_html
from ensemble_runtime.errors import DataError


def show_evaluation(file: Path, options: EvaluateOptions, html: Path | None, output: OutputFormat) -> None:
    """Evaluate an ensemble, print each member's contribution, and edit the manifest if requested.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data does not match the inputs.
    """
    manifest = read_manifest(file, to_evaluate=True)
    if is_nnunet(manifest.ensemble.spec):
        _show_mask_evaluation(file, manifest, options, html, output)
        return
    evaluation = evaluate_ensemble(file, options)
    emit(output, evaluation.report, lambda: render_evaluation(evaluation.report))
    if html is not None:
        save_html(html, render_evaluation_html(evaluation.name, evaluation.report))
    if options.write:
        write_evaluation(file, evaluation, options)


def _show_mask_evaluation(
    file: Path, manifest: Manifest, options: EvaluateOptions, html: Path | None, output: OutputFormat
) -> None:
    if not isinstance(options.data, Path):
        raise DataError("--log: does not apply to an nnU-Net ensemble; pass its scans with --data")
    for option, value in {"--html": html, "--metric": options.metric, "--target": options.target}.items():
        if value is not None:
            raise DataError(f"{option}: does not apply to an nnU-Net ensemble; remove it")
    if options.write and options.agreement is None:
        raise DataError("--write: folds have no weights to fit; add --agreement DICE to calibrate a cascade")
    labels = None if options.labels is None else Path(options.labels)
    report = evaluate_scans(manifest, options.data, labels, options.agreement, options.profiles)
    emit(output, report.to_document(), report.render)
    if options.write:
        write_patch_cascade(file, manifest.ensemble.spec, report)
