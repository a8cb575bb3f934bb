"""`ensemblectl verify`."""

from __future__ import annotations

from pathlib import Path

from ensemble_runtime.errors import UnverifiedError, VerificationError
from ensemblectl.checking.verify.rendering import render_report
from ensemblectl.checking.verify.run import VerifyOptions, verify_manifest, verify_saved_manifest, verify_server
from ensemblectl.checking.verify.samples import store_samples
from ensemblectl.checking.verify.saved import SavedResults
from ensemblectl.cli.output import OutputFormat, emit
from ensemblectl.util.messages import note, summarize_messages, warn


def show_saved_verification(
    file: Path, saved: SavedResults, tolerance: float | None, output: OutputFormat, *, strict: bool, verbose: bool
) -> None:
    """Compare a manifest from `save` with its stored results, and print the report; see `show_verification`."""
    with summarize_messages(f"verifying {file}", verbose=verbose):
        report = verify_saved_manifest(file, saved, tolerance).report
    emit(output, report.to_document(), lambda: render_report(report, verbose=verbose))
    if report.is_mismatch:
        raise VerificationError("the served predictions differ from those of `save`")
    gaps = report.describe_gaps(strict=strict)
    if gaps:
        raise UnverifiedError("; ".join(gaps))


def show_verification(address: str, options: VerifyOptions, output: OutputFormat, *, verbose: bool = False) -> None:
    """Verify the manifest or the running ensemble at `address`, print the report, and store samples if requested.

    Raises:
        VerificationError: A prediction differs from its reference.
        UnverifiedError: A reference cannot run, or with `strict` something is unverified.
        EnsembleError: The manifest or the data is invalid, the ensemble does not start, or a request failed.
    """
    is_url = "://" in address
    with summarize_messages(f"verifying {'the running ensemble' if is_url else address}", verbose=verbose):
        verification = verify_server(address, options) if is_url else verify_manifest(Path(address), options)
    report = verification.report
    emit(output, report.to_document(), lambda: render_report(report, verbose=verbose))
    unwritten = "; nothing was written" if options.write else ""
    if report.is_mismatch:
        raise VerificationError(f"the served predictions differ from their reference{unwritten}")
    gaps = report.describe_gaps(strict=options.strict)
    if gaps:
        raise UnverifiedError("; ".join(gaps) + unwritten)
    if report.is_empty and output is not OutputFormat.TABLE:
        warn("nothing was verified; pass your own predictions with --expected")
    if verification.samples is None:
        return
    written = store_samples(Path(address), verification.samples)
    rows = sum(batch.rows for batch in verification.samples.batches)
    note(f"wrote {written}, and set `verification` in {address}, so replicas check themselves")
    items = sum(request.items for request in verification.samples.requests)
    content = f"{items} whole items and {rows} rows" if items else f"{rows} rows"
    warn(f"the file contains {content} of your data; protect it as you protect {options.source.path.name}")
