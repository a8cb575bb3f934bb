"""Verifies a manifest or a running ensemble, and the manifest that `init --data` has generated."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.samples import Samples
from ensemble_runtime.checks.tolerances import Tolerance, get_tolerance
from ensemble_runtime.config import Precision
from ensemble_runtime.config.transforms.patch_cascade import PatchCascadeOptions
from ensemble_runtime.config.transforms.spec import has_side_effects
from ensemble_runtime.errors import DataError, EnsembleError, UnverifiedError, VerificationError
from ensemblectl.checking.verify.commands import MemberCheck
from ensemblectl.checking.verify.evidence import apply_own_results
from ensemblectl.checking.verify.expected.comparison import MissingResultError, explain_mismatch, pair_with_expected
from ensemblectl.checking.verify.expected.files import is_item_file, read_expected, read_item_results
from ensemblectl.checking.verify.expected.masks import compare_with_masks, find_mask_output
from ensemblectl.checking.verify.item_results import compare_item_results, compare_pair, compare_servers
from ensemblectl.checking.verify.json_records import check_records
from ensemblectl.checking.verify.members import (
    ServedRows,
    check_members,
    find_loosest_tolerance,
    list_adjusted_outputs,
    list_shadows,
    request_outputs,
    serve_rows,
    start_server,
)
from ensemblectl.checking.verify.photos.alternatives import explain_photo_mismatch
from ensemblectl.checking.verify.photos.check import PhotoChecker, covers_transforms, merge_checks
from ensemblectl.checking.verify.photos.reduced_decoding import (
    check_reduced_decoding,
    compare_decoded_files,
    compare_full_decoding,
    try_reduced_decoding,
)
from ensemblectl.checking.verify.recorded_calls import add_recorded_calls, verify_recorded_calls
from ensemblectl.checking.verify.rendering import describe_result, list_findings
from ensemblectl.checking.verify.report import VerificationReport
from ensemblectl.checking.verify.rows import (
    Arrays,
    RowSource,
    SelectedRows,
    run_on_accepted_rows,
    select_rows,
)
from ensemblectl.checking.verify.served_items import ServedItems, find_reference
from ensemblectl.checking.verify.stored.samples import record_samples, remove_members, store_samples
from ensemblectl.checking.verify.stored.saved import (
    CHANGED,
    SavedResults,
    add_saved_comparisons,
    read_current_results,
    request_saved,
    verify_saved,
)
from ensemblectl.checking.verify.training import apply_training_versions
from ensemblectl.checking.verify.transforms import (
    TRANSFORMS,
    check_members_on_rows,
    report_unverified_transforms,
)
from ensemblectl.clients.gateway.inference import is_ragged
from ensemblectl.clients.gateway.server import ServedModel, describe_model, discover_model
from ensemblectl.data.files import TextFormat, read_bytes
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.sample import SampleFile
from ensemblectl.running.local.private_server import OfflineServer
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.manifests.guesses import list_guesses
from ensemblectl.util.messages import note, note_if_no_tty

_INIT_ROWS = 200
_INIT_FILES = 8
_INIT_DECODING_FILES = 32
_SKIP_REMEDY = "to write the manifest anyway, pass --no-verify, and run `ensemblectl verify` later"


@dataclass(frozen=True)
class VerifyOptions:
    """The options of `verify`."""

    source: RowSource
    expected: str | None
    """A file with the user's predictions, a folder of masks, or the URL of an ensemble that provides them."""
    tolerance: float | None
    write: bool
    """Whether to record samples for the self-check of replicas."""
    strict: bool = False
    """Whether anything unverified is an error."""
    allow_pickle: bool = False
    """Whether a reference may load the checkpoint beside an export."""
    checks_photos: bool = True
    """Whether to compare the preprocessing of photos with the defaults of their libraries."""
    profiles_rows: bool = False
    """Whether to profile the members on the rows, even if they have profiles of other rows."""
    inspect_outputs: Callable[[EnsembleSpec, Arrays], None] = lambda spec, outputs: None
    """Receives the ensemble as it ran, and the outputs of all members."""


@dataclass(frozen=True)
class ManifestVerification:
    """The result of verifying a manifest."""

    report: VerificationReport
    samples: Samples | None = None
    """For `store_samples`, if they were requested and every prediction matches."""


def verify_manifest(file: Path, options: VerifyOptions) -> ManifestVerification:
    """Serve a manifest on this machine, and compare its predictions with their references.

    Raises:
        EnsembleError: The manifest or the data is invalid, or the ensemble does not start.
    """
    manifest = read_manifest(file)
    _require_files(options)
    spec = manifest.ensemble.spec
    has_patch_cascade = any(transform.type == PatchCascadeOptions.type_name for transform in spec.transforms or ())
    if spec.combination.cascade is not None or has_patch_cascade:
        note("the cascade is switched off, so that every member runs on every row")
    note_if_no_tty("verifying the predictions")
    verification = _verify(manifest, options)
    guesses = list_guesses(read_bytes(file).decode(errors="replace"))
    return replace(verification, report=replace(verification.report, guesses=guesses))


def verify_saved_manifest(file: Path, saved: SavedResults, tolerance: float | None) -> ManifestVerification:
    """Serve a manifest from `save` on this machine, and compare it with the stored results of plain Python.

    Raises:
        EnsembleError: They do not apply, or the ensemble does not start.
    """
    if not saved.is_current:
        raise UnverifiedError(f"{CHANGED}; save the ensemble again, or pass --data")
    manifest = read_manifest(file)
    verify = verify_recorded_calls if has_side_effects(manifest.ensemble.spec) else verify_saved
    return ManifestVerification(verify(manifest, saved, tolerance))


def update_samples(file: Path, source: RowSource) -> Path:
    """Verify a manifest that has just been changed, record its samples again, and return their file.

    Raises:
        EnsembleError: The ensemble does not start, or differs from its libraries. The old samples then stay.
    """
    note_if_no_tty("verifying the new manifest, and recording its samples")
    # The user's preprocessing may differ on purpose, and there is no --expected here that could confirm it.
    options = VerifyOptions(source, expected=None, tolerance=None, write=True, checks_photos=False)
    verification = _verify(read_manifest(file), options)
    if verification.samples is None:
        mismatches = "; ".join(verification.report.describe_mismatches())
        raise VerificationError(f"{file} keeps its old samples: {mismatches}; `ensemblectl verify` shows the details")
    return store_samples(file, verification.samples)


def _verify(manifest: Manifest, options: VerifyOptions) -> ManifestVerification:
    verify = _verify_items if manifest.ensemble.spec.transforms else _verify_rows
    if has_side_effects(manifest.ensemble.spec):
        verify = _verify_items_once
    saved = read_current_results(manifest.ensemble.spec)
    installed = verify(manifest, options, saved)
    samples = installed.samples
    if samples is not None and saved is not None:
        # The results of the user's own objects are a better reference than any that a server can record.
        samples = replace(samples, requests=saved.samples.requests, provenance=saved.samples.provenance)
        samples = remove_members(samples, samples.provenance.clock.members)
    return ManifestVerification(*apply_training_versions(manifest, apply_own_results(installed.report), samples))


def _verify_rows(manifest: Manifest, options: VerifyOptions, saved: SavedResults | None) -> ManifestVerification:
    data = SampleFile(options.source.path, options.source.options) if options.profiles_rows else None
    with start_server(manifest, data) as server:
        served = serve_rows(server, options.source)
        options.inspect_outputs(served.spec, served.outputs)
        loosest = find_loosest_tolerance(server)
        tolerance = loosest if options.tolerance is None else Tolerance(options.tolerance)
        expected, cause = _compare_with_expected(server.model, served.rows, served.outputs, tolerance, options)
        report = replace(
            _start_report(server.model, served.rows, expected, options),
            members=[*_check_members(served, options), *list_shadows(manifest.ensemble.spec)],
            transforms=[] if expected else list_adjusted_outputs(server.spec),
            records=check_records(server.model, served.rows, tolerance),
            expected_cause=cause,
        )
        results = request_saved(server, saved, options.tolerance) if saved else None
        # The results of `save` may yet outrank a mismatch.
        may_match = results is not None or not apply_own_results(report).is_mismatch
        samples = record_samples(manifest, server, served) if options.write and may_match else None
    if results is not None:
        report = add_saved_comparisons(report, manifest, results)
    return ManifestVerification(report, samples)


def _check_members(served: ServedRows, options: VerifyOptions) -> list[MemberCheck]:
    photos = _build_photo_checker(options)
    on_photos = photos.check_rows(served) if photos else []
    if len(on_photos) == len(served.spec.members):
        return on_photos
    return merge_checks(on_photos, check_members(served, options.source, options.tolerance))


def _build_photo_checker(options: VerifyOptions) -> PhotoChecker | None:
    return PhotoChecker(options.source, options.tolerance, options.allow_pickle) if options.checks_photos else None


def _verify_items(manifest: Manifest, options: VerifyOptions, saved: SavedResults | None) -> ManifestVerification:
    """Check the results of whole items, and then the members on the rows that the transforms make."""
    spec = manifest.ensemble.spec
    rows = select_rows(options.source, describe_model(manifest.ensemble.metadata.name, spec))
    with start_server(manifest) as server:
        served, report = run_on_accepted_rows(server.model, rows, partial(_check_items, manifest, server, options))
        results = request_saved(server, saved, options.tolerance) if saved else None
    if results is not None:
        report = add_saved_comparisons(report, manifest, results)
    if options.expected is not None and "://" not in options.expected and report.expected_cause is None:
        text_format = options.source.options.text_format
        read = partial(read_expected, Path(options.expected), served.server, served.rows, text_format)
        report = replace(report, expected_cause=explain_photo_mismatch(manifest, served, report.expected, read))

    # A library's result for the whole ensemble covers the members too.
    compare = find_reference(spec) is None
    record = options.write and not apply_own_results(report).is_mismatch
    if not compare and not record:
        return ManifestVerification(report)
    photos = _build_photo_checker(options)
    members, samples = check_members_on_rows(
        manifest,
        served,
        options.tolerance,
        compare=compare,
        record=record,
        record_items=saved is None,
        photos=photos,
    )
    if report.saved or covers_transforms(spec, members):
        report = replace(report, transforms=[check for check in report.transforms if check.member != TRANSFORMS])
    return ManifestVerification(replace(report, members=[*members, *list_shadows(spec)]), samples)


def _verify_items_once(manifest: Manifest, options: VerifyOptions, saved: SavedResults | None) -> ManifestVerification:
    """Compare functions that have side effects with `--expected`. Without a reference, no record runs."""
    if options.write:
        raise DataError("--write: the saved functions have side effects, and a recording repeats records; save again")
    if options.expected is None:
        raise DataError(
            "--data: the saved functions have side effects; add --expected to run each record once, or omit --data"
        )
    rows = select_rows(options.source, describe_model(manifest.ensemble.metadata.name, manifest.ensemble.spec))
    note(f"the saved functions have side effects, and run once for each of {len(rows.indices):,} records")
    with start_server(manifest) as server:
        tolerance = find_loosest_tolerance(server) if options.tolerance is None else Tolerance(options.tolerance)
        expected = _compare_items_with_expected(server.model, rows, tolerance, options)
        report = _start_report(server.model, rows, expected, options)
    return ManifestVerification(
        report if saved is None else add_recorded_calls(report, manifest, saved, options.tolerance)
    )


def _check_items(
    manifest: Manifest, server: OfflineServer, options: VerifyOptions, rows: SelectedRows
) -> tuple[ServedItems, VerificationReport]:
    tolerance = find_loosest_tolerance(server) if options.tolerance is None else Tolerance(options.tolerance)
    served = ServedItems(server.spec, server.model, options.source, rows, tolerance, options.tolerance)
    expected = _compare_items_with_expected(server.model, rows, tolerance, options)
    reference = find_reference(manifest.ensemble.spec)
    transforms = []
    if reference is not None:
        transforms.append(reference(served))
    elif not expected:
        transforms += [report_unverified_transforms(served), *list_adjusted_outputs(server.spec)]
    approximations = check_reduced_decoding(manifest, server.model, rows, options.tolerance)
    covered = () if reference is None else [member.name for member in server.spec.members]
    report = replace(
        _start_report(server.model, rows, expected, options),
        transforms=transforms,
        approximations=approximations,
        records=check_records(server.model, rows, tolerance),
    )
    compare = partial(_compare_items_with_expected, tolerance=tolerance, options=options)
    report = compare_full_decoding(report, manifest, rows, compare)
    return served, replace(report, covered_members=covered)


def _start_report(
    server: ServedModel, rows: SelectedRows, expected: list[Comparison], options: VerifyOptions
) -> VerificationReport:
    compared = {comparison.output for comparison in expected}
    return VerificationReport(
        len(rows.indices),
        rows.total,
        expected=expected,
        row_names=rows.names,
        rejected_rows=rows.rejected,
        is_expected_served="://" in (options.expected or ""),
        uncompared_outputs=[name for name in server.default_outputs if name not in compared],
        derived_outputs=[name for name, spec in server.outputs.items() if spec.is_derived],
    )


def verify_server(url: str, options: VerifyOptions) -> ManifestVerification:
    """Compare the predictions of a running ensemble with `--expected`.

    Raises:
        EnsembleError: The data is invalid, or a request failed.
    """
    _require_files(options)
    server = discover_model(url)
    tolerance = get_tolerance(Precision.FP32) if options.tolerance is None else Tolerance(options.tolerance)

    def compare(rows: SelectedRows) -> VerificationReport:
        compare_items = partial(_compare_items_with_expected, tolerance=tolerance, options=options)
        report = _start_report(server, rows, compare_items(server, rows), options)
        report = replace(report, records=check_records(server, rows, tolerance))
        return compare_decoded_files(report, server, rows, compare_items)

    return ManifestVerification(run_on_accepted_rows(server, select_rows(options.source, server), compare))


def _require_files(options: VerifyOptions) -> None:
    """Fail before the models are loaded, which takes long."""
    if not options.source.path.exists():
        raise DataError(f"--data: {options.source.path}: No such file or folder")
    if options.expected is not None and "://" not in options.expected and not Path(options.expected).exists():
        raise DataError(f"--expected: {options.expected}: No such file or folder")


def _compare_items_with_expected(
    server: ServedModel, rows: SelectedRows, tolerance: Tolerance, options: VerifyOptions
) -> list[Comparison]:
    """Request the outputs for `--expected`. Results whose size depends on the item are compared one by one."""
    if options.expected is None:
        return []
    if "://" in options.expected and server.has_varying_results:
        comparisons = compare_servers(server, discover_model(options.expected), rows.inputs, rows.indices, tolerance)
        if not comparisons:
            outputs = ", ".join(server.default_outputs)
            raise DataError(f"--expected: {options.expected} has none of the outputs {outputs}")
        return comparisons
    path = Path(options.expected)
    mask = find_mask_output(server) if rows.items else None
    is_one_mask = server.has_varying_results and is_item_file(path, rows)
    try:
        if mask is not None and (path.is_dir() or is_one_mask):
            return [compare_with_masks(server, rows, mask, path, options.tolerance)]
        if server.has_varying_results:
            return _compare_each_item(server, rows, path, tolerance, options)
    except MissingResultError as error:
        # `predict` leaves out an item that the server rejects. The server's error then excludes it here too.
        request_outputs(server, {name: values[[error.position]] for name, values in rows.inputs.items()})
        raise
    return _compare_with_expected(server, rows, request_outputs(server, rows.inputs), tolerance, options)[0]


def _compare_each_item(
    server: ServedModel, rows: SelectedRows, path: Path, tolerance: Tolerance, options: VerifyOptions
) -> list[Comparison]:
    results = read_item_results(path, server, rows, options.source.options.text_format)
    return compare_item_results(server, rows, results, tolerance)


def _compare_with_expected(
    server: ServedModel, rows: SelectedRows, outputs: Arrays, tolerance: Tolerance, options: VerifyOptions
) -> tuple[list[Comparison], str | None]:
    """Return the comparison of each output, and the cause of a mismatch if one is evident."""
    if options.expected is None:
        return [], None
    path = Path(options.expected)
    if "://" in options.expected:
        expected = _request_expected(discover_model(options.expected), rows, options.source)
    elif path.is_dir() or any(map(is_ragged, outputs.values())):
        return _compare_each_item(server, rows, path, tolerance, options), None
    else:
        expected = read_expected(path, server, rows, options.source.options.text_format)
    comparisons = []
    cause = None
    for name, values in pair_with_expected(expected, outputs, server.outputs, note).items():
        spec = server.outputs.get(name)
        comparisons.append(compare_pair(name, spec, values, rows.indices, tolerance))
        if comparisons[-1].is_mismatch and cause is None:
            cause = explain_mismatch(name, spec, values, outputs, tolerance.relative)
    return comparisons, cause


def _request_expected(other: ServedModel, rows: SelectedRows, source: RowSource) -> Arrays:
    selected = select_rows(source, other).exclude(rows.rejected)
    for row, error in selected.rejected.items():
        if row not in rows.rejected:
            raise DataError(f"--expected: that ensemble rejects row {row} ({error}); remove the row from --data")
    return request_outputs(other, selected.inputs)


def verify_new_manifest(
    manifest: Manifest,
    data: Path,
    text_format: TextFormat,
    labels: str | None,
    *,
    strict: bool,
    allow_pickle: bool = False,
    inspect_outputs: Callable[[EnsembleSpec, Arrays], None] = lambda spec, outputs: None,
) -> list[str]:
    """Check the manifest that `init` has generated, log the findings, and return the lines of the result.

    Raises:
        VerificationError: With `strict`, a member differs from its library.
        UnverifiedError: With `strict`, the ensemble does not start, or something is unverified.
    """
    note_if_no_tty("verifying the predictions")
    try:
        source = RowSource(data, DataOptions(text_format=text_format), _count_init_rows(manifest), labels)
        options = VerifyOptions(source, expected=None, tolerance=None, write=False, allow_pickle=allow_pickle)
        options = replace(options, profiles_rows=True, inspect_outputs=inspect_outputs)
        report = _verify(manifest, options).report
    except EnsembleError as error:  # the file may hold only a header, and the manifest may be for another machine
        if strict:
            raise UnverifiedError(f"--strict: nothing was verified: {error}; {_SKIP_REMEDY}") from error
        return [f"WARNING: nothing was verified: {error}"]
    for line in list_findings(report):
        note(line)
    mismatches = report.describe_mismatches()
    if strict and mismatches:
        raise VerificationError("\n".join(f"--strict forbids wrong predictions: {line}" for line in mismatches))
    for line in mismatches:
        note(f"WARNING: WRONG PREDICTIONS: {line}")
    gaps = report.describe_gaps(strict=True)
    if strict and gaps:
        raise UnverifiedError(f"--strict: {'; '.join(gaps)}; {_SKIP_REMEDY}")
    return describe_result(report)


def verify_new_decoding(manifest: Manifest, data: Path) -> bool:
    """Return whether the manifest that `init` has generated tolerates reduced decoding, and log the reason."""
    return try_reduced_decoding(manifest, RowSource(data, DataOptions(), _INIT_DECODING_FILES))


def _count_init_rows(manifest: Manifest) -> int:
    takes_files = any(tensor.media_types for tensor in manifest.ensemble.spec.request_signature.inputs)
    return _INIT_FILES if takes_files else _INIT_ROWS
