"""The function `ensemblectl.save`; see docs/reference/python-api.md."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import ValidationError

from ensemble_runtime.config import Serving
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE, RESULTS_ROLE
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.functions.archive import write_archive
from ensemble_runtime.functions.columns import find_time_zone
from ensemble_runtime.functions.layout import Record
from ensemble_runtime.functions.results import StoredResults, compute_fingerprint, write_results
from ensemblectl.host.pool import HOSTS
from ensemblectl.manifest_file import read_manifest
from ensemblectl.messages import format_names, note, show_notes
from ensemblectl.saving.background import write_background
from ensemblectl.saving.cases import StoredCases, list_cases
from ensemblectl.saving.check import VerificationError, verify_in_new_process
from ensemblectl.saving.definition import read_definition, to_object_name
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.folder import FUNCTIONS, MANIFEST, MEMBERS, RESULTS, draft_folder
from ensemblectl.saving.independence import check_repeatable, check_rows_independent, extend_categories
from ensemblectl.saving.manifest import build_spec, describe_file, format_manifest
from ensemblectl.saving.nulls import choose_nulls
from ensemblectl.saving.pickling import pickle_objects
from ensemblectl.saving.plain import PlainEnsemble, Run
from ensemblectl.saving.probes import run_probes
from ensemblectl.saving.reference.own_models import measure_drift, run_own_models
from ensemblectl.saving.reference.whole_data import check_index_unneeded, check_whole_data
from ensemblectl.saving.report import SaveReport
from ensemblectl.saving.rules import RuleSetup, read_weighting, set_up_rule
from ensemblectl.saving.sample import Sample, read_sample
from ensemblectl.saving.signature import Signature, derive_signature
from ensemblectl.saving.storing import store_member
from ensemblectl.saving.writers.stored import StoredMember

__all__ = ["SaveReport", "save"]

_MAX_CALLS = 256
_MAX_BATCHED_RECORDS = 1024
_BATCH_RECORDS = 64
_MAX_RUN_BYTES = 2**29
_PROGRESS_SECONDS = 2.0
_MANY_RECORDS = 100_000
_BODY_MARGIN = 4
"""The limit of a request is at least this multiple of the sample's largest."""


def save(
    folder: str | os.PathLike[str],
    members: Mapping[str, Any],
    combine: Callable[[dict[str, Any], Any], Any] | None = None,
    *,
    data: Any,
    rule: str | None = None,
    weights: Mapping[str, float] | Sequence[float] | None = None,
    batched: bool = False,
    verify: bool = True,
    explain: bool = False,
) -> SaveReport:
    """Write models and the functions around them into a folder, whose ``ensemble.yaml`` can be served without an edit.

    It prints its progress and its report on standard error.

    Args:
        folder: The destination, whose name is the ensemble's. The files of an earlier `save` in it are replaced.
        members: By name, a model, or a model with its preprocessing function. That function takes a record, and returns
            the model's input with any number of rows.
        combine: Takes each member's output for those rows by name, and the record. It returns an array, or a mapping
            of named results.
        data: A DataFrame or a list of records, as clients will send them. A `pathlib.Path` marks a file, and a NumPy
            array a tensor.
        rule: Without `combine`, a built-in rule. The default is the mean.
        weights: The members' weights in that rule, by name or in their order.
        batched: Whether the functions take a DataFrame, and return one row for each of its rows.
        verify: Whether to serve the folder from a new process, and compare its results with those of plain Python.
        explain: Whether to enable explanations, and store 100 records of `data` as their background.

    Raises:
        EnsembleError: The ensemble cannot be served as it is, or the served results differ. The folder is unchanged.
    """
    if combine is not None and (rule is not None or weights is not None):
        raise SaveError(
            "`rule` and `weights` replace `combine`; pass only one kind, or weight the outputs in `combine`"
        )
    destination = Path(folder).expanduser()
    progress = _Progress()
    sample, record = read_sample(data, _MAX_BATCHED_RECORDS)
    plain = PlainEnsemble(read_definition(members, combine, record, is_batched=batched))
    weighting = None if combine is not None else read_weighting(rule, weights, list(members))

    with draft_folder(destination) as draft, tempfile.TemporaryDirectory() as scratch, HOSTS.keep_alive():
        runs = _run_sample(plain, data, sample, record, progress)
        warnings: list[str] = []
        check_repeatable(plain, runs)
        own_outputs = run_own_models(plain, runs, progress.show, warnings)
        record = choose_nulls(plain, sample, record, warnings)
        if plain.definition.is_batched:
            progress.show(f"running plain Python on all {len(data):,} records", is_slow=len(data) > _MANY_RECORDS)
            _check_batching(plain, data, runs, record, warnings)
            record = extend_categories(plain, runs[0], record)
        try:
            probes = run_probes(plain, sample, record, Path(scratch), has_dtypes=hasattr(data, "dtypes"))
            signature = derive_signature(plain, record, runs, probes, warnings)
            setup = set_up_rule(weighting, signature.members, signature.outputs, warnings) if weighting else None
            writer = _Writer(plain, signature, setup, draft, to_object_name(destination.resolve().name, "ensemble"))
            stored = writer.write_members(progress, warnings)
            explanation = write_background(data, signature, setup, draft, warnings) if explain else None
            cases = list_cases(signature, setup, len(runs), plain.prober)
            spec = writer.write_spec(stored, cases, explanation, warnings)
            writer.write_manifest(spec, cases)
        except (ValidationError, ManifestError) as error:
            raise SaveError(f"the ensemble exceeds what a manifest can declare: {error}") from error
        drift = measure_drift(plain, signature, setup, own_outputs, warnings)
        difference = None
        if verify:
            progress.show("serving the folder from a new process", is_slow=True)
            # The server is compared with the stored results, and those with the user's own. The sum bounds the whole.
            difference = _verify(writer, spec, cases, warnings) + drift

    formats = {name: str(member.source["format"]) for name, member in zip(members, stored, strict=True)}
    warnings += plain.prober.list_warnings()
    warnings += _list_limits(signature)
    report = SaveReport(destination / MANIFEST, formats, cases.records, len(data), difference, warnings)
    with show_notes():
        note(str(report))
    return report


class _Progress:
    """Prints a step if the previous line is some seconds old, so that a quick `save` prints only its report."""

    def __init__(self) -> None:
        self._printed = time.monotonic()

    def show(self, step: str, *, is_slow: bool = False) -> None:
        if is_slow or time.monotonic() - self._printed > _PROGRESS_SECONDS:
            with show_notes():
                note(f"{step} ...")
            self._printed = time.monotonic()


def _run_sample(plain: PlainEnsemble, data: Any, sample: Sample, record: Record, progress: _Progress) -> list[Run]:
    """Run plain Python on as many records as its limits allow."""
    shapes = [{np.shape(each[leaf.tensor]) for each in sample.records} for leaf in record.leaves if leaf.dtype]
    has_files = len(shapes) < len(record.leaves)
    is_one_request = not has_files and all(len(own) == 1 for own in shapes)
    size = _BATCH_RECORDS if plain.definition.is_batched and is_one_request else 1
    count = min(len(sample.records), size * _MAX_CALLS)
    runs: list[Run] = []
    held_bytes = 0
    for first in range(0, count, size):
        progress.show(f"running plain Python: {first:,} of {count:,} records")
        batch = sample.take(range(first, min(first + size, count)))
        try:
            runs.append(plain.run_timed(batch))
        except SaveError:
            check_index_unneeded(plain, data, batch)
            raise
        held_bytes += runs[-1].size
        if held_bytes > _MAX_RUN_BYTES:
            break
    return runs


def _check_batching(plain: PlainEnsemble, data: Any, runs: Sequence[Run], record: Record, warnings: list[str]) -> None:
    """Reject batched code whose result for a record would depend on the batches that a server forms."""
    check_whole_data(plain, data, runs, warnings)
    if not plain.definition.has_user_code:
        return
    sample = runs[0].sample
    if len(sample.records) == 1:  # independence needs several records
        for run in runs[1:4]:
            sample = sample.append(run.sample)
    if len(sample.records) < 2:
        raise SaveError("data: batched=True needs several records, which show whether rows depend on each other")
    check_rows_independent(plain, sample, record)


def _verify(writer: _Writer, spec: dict[str, Any], cases: StoredCases, warnings: list[str]) -> float:
    """Return the server's largest difference from the stored results. A probe that it fails only adds a warning."""
    try:
        return verify_in_new_process(writer.folder / MANIFEST)
    except VerificationError as error:
        if not cases.synthetic or not cases.are_synthetic(error.records):
            raise
        outcome = "returns other results than plain Python" if error.records else "fails"
    writer.write_manifest(spec, cases.drop_synthetic())
    difference = verify_in_new_process(writer.folder / MANIFEST)
    warnings.append(
        f"the server {outcome} for synthetic records with missing, empty, infinite or fractional values; if clients "
        "will send such values, add a record with them to `data`, and save again"
    )
    return difference


@dataclass(frozen=True)
class _Writer:
    """Writes the files of an ensemble into its draft folder."""

    plain: PlainEnsemble
    signature: Signature
    rule: RuleSetup | None
    folder: Path
    name: str

    def write_members(self, progress: _Progress, warnings: list[str]) -> list[StoredMember]:
        outputs = self.signature.outputs if self.rule is None else self.rule.outputs
        models = self.plain.definition.models
        stored = []
        names_by_warning: dict[str, list[str]] = {}
        for index, model in enumerate(models):
            progress.show(f"writing member {index + 1} of {len(models)}, '{model.name}'")
            stored.append(store_member(self.signature, outputs, index, self.folder / MEMBERS, self.plain.prober))
            for warning in stored[-1].warnings:
                names_by_warning.setdefault(warning, []).append(model.name)
        warnings += [f"{format_names(names)}: {warning}" for warning, names in names_by_warning.items()]
        return stored

    def write_spec(
        self,
        members: Sequence[StoredMember],
        stored: StoredCases,
        explanation: dict[str, Any] | None,
        warnings: list[str],
    ) -> dict[str, Any]:
        """Write the functions, and return the manifest's spec without the results' file."""
        files = {FUNCTIONS_ROLE: self._write_functions(warnings)}
        spec = build_spec(self.signature, self.rule, members, files, self.folder)
        if explanation is not None:
            spec["explanation"] = explanation
        sizes = [sum(values.nbytes for values in case.inputs.values()) // case.items for case in stored.cases]
        largest_mib = max(sizes) >> 20
        if _BODY_MARGIN * largest_mib > Serving().max_body_mib:
            spec["serving"] = {"maxBodyMib": _BODY_MARGIN * largest_mib}
        return spec

    def write_manifest(self, spec: dict[str, Any], stored: StoredCases) -> None:
        """Write the results and the manifest."""
        spec = deepcopy(spec)
        # The fingerprint is that of the manifest as every reader sees it, and does not cover the results' own file.
        manifest = self.folder / MANIFEST
        manifest.write_text(format_manifest(self.name, spec), "utf-8")
        fingerprint = compute_fingerprint(read_manifest(manifest).ensemble.spec)
        write_results(self.folder / RESULTS, StoredResults(fingerprint, stored.cases))
        spec["transforms"][0]["files"][RESULTS_ROLE] = describe_file(self.folder / RESULTS, self.folder)
        manifest.write_text(format_manifest(self.name, spec), "utf-8")

    def _write_functions(self, warnings: list[str]) -> dict[str, Any]:
        definition = self.plain.definition
        layout = self.signature.layout
        objects = {"preprocess": [each.function for each in definition.functions], "combine": definition.combine}
        needs_pandas = layout.takes_frames or any(function.selection for function in layout.functions)
        needs_pandas |= any(column.is_pandas_timestamp or find_time_zone(column) for column in layout.record.columns)
        pickled = pickle_objects(
            "the functions",
            objects,
            [function.arguments for function in layout.functions],
            members=definition.models,
            needs_pandas=needs_pandas,
        )
        for name, size in pickled.large_objects.items():
            warnings.append(
                f"the functions capture `{name}` ({size / 2**20:,.0f} MiB), which each transform worker holds"
            )
        write_archive(self.folder / FUNCTIONS, pickled.header, layout, pickled.content)
        return describe_file(self.folder / FUNCTIONS, self.folder, pickled.header.pins)


def _list_limits(signature: Signature) -> list[str]:
    """Describe the limits that a later record may exceed, and the values that it may lose."""
    warnings = []
    for limit in sorted({spec.max_length for spec in signature.inputs if not spec.fixed}):
        names = [spec.name for spec in signature.inputs if not spec.fixed and spec.max_length == limit]
        if not set(names) <= signature.truncated_inputs:
            warnings.append(f"{format_names(names)}: a member's input may be up to {limit:,} long; see `maxLength`")
    columns = signature.layout.record.columns
    closed = [str(each.name) for each in columns if each.categories is not None and not each.extends_categories]
    if closed and signature.layout.takes_frames:
        warnings.append(f"{format_names(closed)}: a value beyond the categories of the dtype in `data` is missing")
    for column in columns:
        zone = find_time_zone(column)
        if zone is not None:
            warnings.append(f"{column.name}: your code gets each timestamp in {zone}, the time zone in `data`")
    return warnings
