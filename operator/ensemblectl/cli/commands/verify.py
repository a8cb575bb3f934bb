"""`ensemblectl verify`, which compares the served predictions with a reference."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ensemble_runtime.errors import UnverifiedError, VerificationError
from ensemblectl.cli.options import (
    DATA_PANEL,
    ColumnsOption,
    DecimalOption,
    EncodingOption,
    OutputOption,
    PixelsOption,
    ResizeOption,
    TrainingEnvOption,
    VerboseOption,
    parse_data_options,
    select_environment,
)
from ensemblectl.cli.output import OutputFormat, emit
from ensemblectl.util.messages import note, summarize_messages, warn

if TYPE_CHECKING:
    from ensemblectl.checking.verify.replay.run import ReplayOptions
    from ensemblectl.checking.verify.run import VerifyOptions
    from ensemblectl.checking.verify.stored.saved import SavedResults

_APP_PANEL = "Web apps"


def verify(
    address: Annotated[
        str, typer.Argument(metavar="FILE|URL", help="The manifest, or with --expected the URL of a running ensemble.")
    ],
    data: Annotated[
        Path | None, typer.Option(help="Typical rows, in any format of `predict`. An ensemble from `save` has its own.")
    ] = None,
    expected: Annotated[
        str | None,
        typer.Option(
            metavar="PATH|URL",
            help="Your own predictions, in any form of `predict --save`, or a running ensemble.",
        ),
    ] = None,
    requests: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="HTTP requests as JSON Lines, for a saved web app and for its old service at the URL --expected.",
            rich_help_panel=_APP_PANEL,
        ),
    ] = None,
    allow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="'METHOD PATH'",
            help="Replay these routes although they may have side effects. A glob pattern. Repeatable.",
            rich_help_panel=_APP_PANEL,
        ),
    ] = None,
    ignore: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY",
            help="Do not compare this part of a JSON response, such as meta.time. Repeatable.",
            rich_help_panel=_APP_PANEL,
        ),
    ] = None,
    write: Annotated[
        bool,
        typer.Option("--write", help="Store a few rows beside the manifest, with which every replica checks itself."),
    ] = False,
    strict: Annotated[
        bool, typer.Option("--strict", help="Fail if anything is unverified or guessed, unless --expected covers it.")
    ] = False,
    allow_pickle: Annotated[
        bool,
        typer.Option("--allow-pickle", help="Compare a YOLO export with the .pt file beside it, which can run code."),
    ] = False,
    max_rows: Annotated[
        int,
        typer.Option(
            min=1,
            max=1_000_000,
            help="Verify a random sample of this size if there are more rows.",
            rich_help_panel=DATA_PANEL,
        ),
    ] = 1000,
    tolerance: Annotated[
        float | None,
        typer.Option(min=0, max=1, help="The largest difference that still matches. Default: by precision."),
    ] = None,
    labels: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN", help="The target column of --data, which is not an input.", rich_help_panel=DATA_PANEL
        ),
    ] = None,
    columns: ColumnsOption = "",
    decimal: DecimalOption = None,
    encoding: EncodingOption = None,
    pixels: PixelsOption = None,
    resize: ResizeOption = False,
    output: OutputOption = OutputFormat.TABLE,
    training_env: TrainingEnvOption = False,
    verbose: VerboseOption = False,
) -> None:
    """Compare the served predictions with your own, and with those of each member's library.

    Serves the ensemble on this machine, and runs the same rows through pandas and `predict_proba`, or through
    transformers. Only --expected or the results of `save` verify the whole ensemble, and they outrank the libraries. A
    mismatch makes the exit code 79. If a library cannot run, the exit code is 80.

    [bold]Examples[/]

        ensemblectl verify ensemble.yaml --data rows.csv

        ensemblectl verify ensemble.yaml --data rows.csv --write

        ensemblectl verify http://127.0.0.1:8000 --data rows.csv --expected notebook.csv

        ensemblectl verify app/ensemble.yaml --requests requests.jsonl --expected http://old:8000
    """
    from ensemblectl.checking.verify.rows import RowSource
    from ensemblectl.checking.verify.run import VerifyOptions

    is_url = "://" in address
    manifest = None if is_url else Path(address)
    replay = _read_replay_options(requests, expected, allow, ignore, tolerance, has_rows=any((data, write)))
    if replay is not None:
        select_environment(manifest, training_env)
        show_replay(address, replay, output, verbose=verbose)
        return
    if data is None:
        saved = _require_saved_results(manifest, training_env, needs_data=expected is not None or write)
        show_saved_verification(Path(address), saved, tolerance, output, strict=strict, verbose=verbose)
        return
    if is_url and expected is None:
        raise typer.BadParameter("is required with a URL, which gives no access to the models", param_hint="--expected")
    if is_url and write:
        raise typer.BadParameter("needs a manifest, and not a URL", param_hint="--write")
    source = RowSource(data, parse_data_options(columns, decimal, encoding, pixels, resize=resize), max_rows, labels)
    select_environment(manifest, training_env)
    options = VerifyOptions(source, expected, tolerance, write, strict, allow_pickle)
    show_verification(address, options, output, verbose=verbose)


def _require_saved_results(manifest: Path | None, training_env: bool, *, needs_data: bool) -> SavedResults:
    from ensemblectl.checking.verify.stored.saved import read_saved_results
    from ensemblectl.util.manifests.files import read_manifest

    saved = None
    if manifest is not None and manifest.is_file() and not needs_data:
        select_environment(manifest, training_env)
        saved = read_saved_results(read_manifest(manifest).ensemble.spec)
    if saved is None:
        raise typer.BadParameter("is required, except to check the results that `save` stored", param_hint="--data")
    return saved


def _read_replay_options(
    requests: Path | None,
    expected: str | None,
    allow: list[str] | None,
    ignore: list[str] | None,
    tolerance: float | None,
    *,
    has_rows: bool,
) -> ReplayOptions | None:
    if requests is None:
        if allow or ignore:
            raise typer.BadParameter("is required with --allow and --ignore", param_hint="--requests")
        return None
    if expected is None or "://" not in expected:
        raise typer.BadParameter("must be the URL of the old service with --requests", param_hint="--expected")
    if has_rows:
        raise typer.BadParameter("excludes --data and --write", param_hint="--requests")
    from ensemblectl.checking.verify.replay.run import ReplayOptions

    return ReplayOptions(requests, expected, allow or (), ignore or (), tolerance)


def show_replay(address: str, options: ReplayOptions, output: OutputFormat, *, verbose: bool) -> None:
    """Compare a saved web app with its old service, and print the report; see `show_verification`."""
    from rich.text import Text

    from ensemblectl.checking.verify.replay.run import replay_requests

    with summarize_messages(f"replaying {options.file}", verbose=verbose):
        report = replay_requests(address, options)
    emit(output, report.to_document(), lambda: Text(str(report)))
    if report.differences:
        raise VerificationError("the saved app responds differently from the old service")
    if not report.successes:
        raise UnverifiedError("both services have rejected every request; check the paths and the credentials")


def show_saved_verification(
    file: Path, saved: SavedResults, tolerance: float | None, output: OutputFormat, *, strict: bool, verbose: bool
) -> None:
    """Compare a manifest from `save` with its stored results, and print the report; see `show_verification`."""
    from ensemblectl.checking.verify.rendering import render_report
    from ensemblectl.checking.verify.run import verify_saved_manifest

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
    from ensemblectl.checking.verify.rendering import render_report
    from ensemblectl.checking.verify.run import verify_manifest, verify_server
    from ensemblectl.checking.verify.stored.samples import store_samples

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
