"""`ensemblectl optimize`."""

from __future__ import annotations

from pathlib import Path

from ensemble_runtime.config.verification import Verification
from ensemblectl.checking.optimize.rendering import render_optimization, render_optimization_html
from ensemblectl.checking.optimize.run import OptimizeOptions, optimize_ensemble
from ensemblectl.checking.verify.reweighting import reweight_samples
from ensemblectl.checking.verify.rows import RowSource
from ensemblectl.checking.verify.run import update_samples
from ensemblectl.checking.verify.saved import read_current_results
from ensemblectl.cli.output import OutputFormat, emit, save_html
from ensemblectl.data.files import STDIN
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import note

_SAMPLE_ROWS = 64


def show_optimization(
    file: Path, options: OptimizeOptions, html: Path | None, output: OutputFormat, *, write: bool
) -> None:
    """Choose the cheapest configuration, print the report, and edit the manifest if requested.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data is unfit or too small.
    """
    optimization = optimize_ensemble(file, options)
    report = optimization.report
    emit(output, report, lambda: render_optimization(report))
    if html is not None:
        save_html(html, render_optimization_html(optimization.ensemble.metadata.name, report))
    if write:
        optimization.write(file)
        if options.search is not None and not reweight_samples(file, optimization.ensemble.spec):
            _update_samples(file, optimization.ensemble.spec.verification, options)
    elif output is OutputFormat.TABLE and report["speedup"] > 1:
        note(f"add --write to save this configuration in {file}")
    if options.search is None and output is OutputFormat.TABLE and len(report["members"]) > 1:
        note("add --search all to also try fewer members and a cascade, within the same agreement")


def _update_samples(file: Path, verification: Verification | None, options: OptimizeOptions) -> None:
    """Record the samples again if the manifest has any. They hold the user's data, so none are added."""
    if verification is None:
        return
    if not verification.uri.startswith("file://") or options.data == STDIN:
        note(f"{verification.uri} still applies, and is unchanged; `ensemblectl verify --write` records new samples")
        return
    if read_current_results(read_manifest(file).ensemble.spec) is not None:  # the samples of `save` still apply
        return
    written = update_samples(file, RowSource(options.data, options.reading, _SAMPLE_ROWS, options.labels))
    note(f"updated the verification samples in {written}; it contains rows of {options.data.name}")
