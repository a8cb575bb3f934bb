"""Compares an ensemble from `save` with the results that plain Python returned for its sample.

The comparison is end to end. Only if a result differs do the steps run alone, which shows whether one of them is at
fault, the clock has moved on, or rounding has flipped the result.

A result has **flipped** if it differs although every step matches: a member's rounding has crossed a boundary in a
later step. Few records are near a boundary, so more flips than that are still a mismatch. But a price in cents or a
large mask has a boundary everywhere, so a flip that changes little of its result does not count towards the limit.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.comparators import measure_differences
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.differences import Array
from ensemble_runtime.checks.json_leaves import pair_json_leaves
from ensemble_runtime.checks.results import PairedValues, allow_decisions, pair_results
from ensemble_runtime.checks.samples import Samples, read_samples
from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.config.transforms.spec import list_varying_keys
from ensemble_runtime.errors import EnsembleError, VerificationError
from ensemble_runtime.migrations.results import migrate_ensemble_digest
from ensemble_runtime.migrations.saved_folders import find_saved_samples
from ensemble_runtime.programs.verification.digests import hash_ensemble
from ensemblectl.checking.verify.members import find_loosest_tolerance, list_device_types, start_server
from ensemblectl.checking.verify.report import VerificationReport
from ensemblectl.checking.verify.stored.steps import check_steps, list_row_batches
from ensemblectl.clients.gateway.inference import predict
from ensemblectl.clients.gateway.server import list_accelerated_estimators, read_speedups
from ensemblectl.errors import RuntimeEndedError, ServerRefusedError
from ensemblectl.running.local.models import fetch_samples_file
from ensemblectl.running.local.private_server import OfflineServer
from ensemblectl.running.local.stored_records import to_client_inputs
from ensemblectl.util.messages import note, progress

CHANGED = "the members, weights or functions have changed since `save`, so its results do not apply"
_SIZE_SHARE = 0.1
_MIN_ENCODED_LENGTH = 128
"""A shorter text may be a label. A longer one is taken for an encoding, such as the run lengths of a mask."""


@dataclass(frozen=True)
class SavedResults:
    """The results that `save` has stored for an ensemble."""

    samples: Samples
    is_current: bool
    """Whether the results apply to the ensemble as it is now."""
    file: Path


@dataclass(frozen=True)
class ServedResults:
    """A server's responses to the stored requests."""

    saved: SavedResults
    pairs: Sequence[PairedValues]
    tolerance: Tolerance
    devices: Sequence[str] = ()
    speedups: Mapping[str, float] = field(default_factory=dict)
    estimators: Sequence[str] = ()

    def compare(self) -> list[Comparison]:
        """Compare each result, without knowing why it differs."""
        return [paired.compare(allow_decisions(self.tolerance)) for paired in self.pairs]


@dataclass(frozen=True)
class Judgement:
    """The outcome for one result."""

    comparison: Comparison
    """Unless it is a mismatch, its largest difference leaves the flips out."""
    flips: Comparison


def read_saved_results(spec: EnsembleSpec) -> SavedResults | None:
    """Return the results of `save`, or None if the manifest has none.

    Raises:
        EnsembleError: The file is missing or damaged.
    """
    source = find_saved_samples(spec.transforms, spec.verification)
    if source is None:
        return None
    file = fetch_samples_file(source)
    samples = read_samples(file)
    if samples.provenance.saved_ensemble is None:
        return None
    current = hash_ensemble(spec)
    stored = migrate_ensemble_digest(samples.provenance.saved_ensemble, current, spec.model_dump(mode="json"))
    return SavedResults(samples, stored == current, file)


def read_current_results(spec: EnsembleSpec) -> SavedResults | None:
    """Return the results of `save` if there are some that apply, and log why others do not."""
    try:
        saved = read_saved_results(spec)
    except EnsembleError as error:
        note(f"cannot use the stored samples: {error}")  # `--write` must be able to replace a damaged file
        return None
    if saved is not None and not saved.is_current:
        note(CHANGED)
        return None
    return saved


def verify_saved(manifest: Manifest, saved: SavedResults, tolerance: float | None) -> VerificationReport:
    """Start the ensemble with the checks of a replica, and compare its results.

    Raises:
        EnsembleError: It does not start for another reason than the steps in the report, or a request fails.
    """
    records = sum(request.items for request in saved.samples.requests)
    report = VerificationReport(records, records)
    try:
        running = start_server(manifest, checks_samples=True)
    except RuntimeEndedError as error:
        if error.exit_code != VerificationError.exit_code:
            raise
        report = replace(report, steps=check_steps(manifest, saved.file, saved.samples))
        if not report.is_mismatch:
            raise
        # The report also shows what the fault does to the results, unless it makes the requests fail.
        with start_server(manifest) as server, suppress(ServerRefusedError):
            report = replace(report, saved=request_saved(server, saved, tolerance).compare())
        return report
    with running as server:
        served = request_saved(server, saved, tolerance)
    return add_saved_comparisons(report, manifest, served)


def request_saved(server: OfflineServer, saved: SavedResults, tolerance: float | None) -> ServedResults:
    """Send the stored requests. `tolerance` replaces that of the least exact member."""
    requests = saved.samples.requests
    responses = []
    with progress() as bar:
        task = bar.add_task("comparing with `save`", total=len(requests), detail="")
        for request in requests:
            inputs = to_client_inputs(request, server.spec)
            responses.append(predict(server.model, inputs, rows_per_request=server.request_rows, parameters={}).outputs)
            bar.update(task, advance=1)
    allowed = find_loosest_tolerance(server) if tolerance is None else Tolerance(tolerance)
    pairs = pair_results(requests, responses, server.model.json_outputs, partial(list_varying_keys, server.spec))
    estimators = list_accelerated_estimators(server.model)
    return ServedResults(saved, pairs, allowed, list_device_types(server), read_speedups(server.model), estimators)


def add_saved_comparisons(report: VerificationReport, manifest: Manifest, served: ServedResults) -> VerificationReport:
    """Return a report with the outcome of the stored requests. It may start a server, so close the first one."""
    saved = served.saved
    report = replace(report, devices=served.devices, speedups=served.speedups, estimators=served.estimators)
    comparisons = served.compare()
    has_differences = any(comparison.mismatched_rows for comparison in comparisons)
    if not has_differences:
        return replace(report, saved=comparisons)

    # A program's modules are no step that could run alone.
    steps = [] if served.tolerance.is_measured else check_steps(manifest, saved.file, saved.samples)
    if any(not step.reads_clock for step in steps):
        return replace(report, saved=comparisons, steps=steps)
    if steps:  # the stored results are those of another day
        return replace(report, steps=steps)

    checked: set[int] = set()
    for _, records in list_row_batches(saved.samples.requests):
        checked.update(records)
    judgements = [judge_flips(paired, served.tolerance, checked) for paired in served.pairs]
    flips = [judgement.flips for judgement in judgements if judgement.flips.mismatched_rows]
    return replace(report, saved=[judgement.comparison for judgement in judgements], flips=flips)


def judge_flips(paired: PairedValues, tolerance: Tolerance, checked: Collection[int]) -> Judgement:
    """Compare one result of all records. `checked` has the records whose steps have been run, and have all matched."""
    flips = paired.compare(tolerance)
    flipped = set(flips.mismatched_rows)
    large = []
    others = PairedValues(paired.name, is_json=paired.is_json, varying=paired.varying)
    is_small = _is_small_json_flip if paired.is_json else _is_small_flip
    for record, expected, actual in zip(paired.records, paired.expected, paired.actual, strict=True):
        if record not in flipped:
            others.add(record, expected, actual)
        elif not checked or not is_small(expected, actual, tolerance.relative):
            large.append(record)

    allowed = allow_decisions(tolerance).count_allowed_outliers(flips.rows)
    if all(record in checked for record in large):
        near_boundary = min(math.ceil(tolerances.BOUNDARY_SHARE * flips.rows), flips.rows - 1)
        allowed = max(allowed, near_boundary)
    flips = flips.model_copy(update={"is_mismatch": len(large) > allowed})
    if flips.is_mismatch:
        return Judgement(flips, flips)
    largest = others.compare(tolerance).largest_difference
    return Judgement(flips.model_copy(update={"largest_difference": largest}), flips)


def _is_small_json_flip(expected: Array, actual: Array, tolerance: float) -> bool:
    leaves = pair_json_leaves(expected.item(), actual.item())
    return leaves is not None and all(_is_similar_leaf(stored, served, tolerance) for _, stored, served in leaves)


def _is_similar_leaf(expected: object, actual: object, tolerance: float) -> bool:
    if isinstance(expected, str) and isinstance(actual, str):
        return _is_similar_text(expected, actual)
    if isinstance(expected, int | float) and isinstance(actual, int | float):
        return math.isclose(expected, actual, rel_tol=tolerance)
    return expected == actual


def _is_small_flip(expected: Array, actual: Array, tolerance: float) -> bool:
    if expected.shape != actual.shape:
        return expected.ndim == actual.ndim and _is_similar_size(expected.size, actual.size)
    expected = expected.ravel()
    actual = actual.ravel()
    if expected.dtype.kind == "O":
        return all(map(_is_similar_text, expected, actual))
    is_far = measure_differences(expected, actual) > tolerance * np.nan_to_num(np.abs(expected), posinf=0)
    return bool(is_far.mean() <= tolerances.MASK_FILES.relative)


def _is_similar_text(expected: str, actual: str) -> bool:
    if len(expected) < _MIN_ENCODED_LENGTH:
        return expected == actual
    return _is_similar_size(len(expected), len(actual))


def _is_similar_size(expected: int, actual: int) -> bool:
    return abs(expected - actual) <= _SIZE_SHARE * expected
