"""The function `ensemblectl.save`; see docs/reference/python-api.md."""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import ValidationError

from ensemble_operator.api.document import documents
from ensemble_runtime.compare.requests import ClockUse
from ensemble_runtime.compare.samples import Samples, write_samples
from ensemble_runtime.config import Serving
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.functions.archive import write_archive
from ensemble_runtime.functions.layout import CLASSES_KEY, Form, Leaf, Record, Structure, Value
from ensemble_runtime.tables.frames import find_time_zone, has_pandas_values
from ensemblectl.host.pool import HOSTS
from ensemblectl.manifest_file import read_manifest
from ensemblectl.messages import format_names, note, show_notes
from ensemblectl.saving.background import write_background
from ensemblectl.saving.capture.findings import Captures, collect_captures, get_captures
from ensemblectl.saving.capture.outside import record_opened_files
from ensemblectl.saving.cases import StoredCases, list_cases
from ensemblectl.saving.check import ServerCheck, VerificationError, describe_faulty_steps
from ensemblectl.saving.clock import find_clock_use, have_expired
from ensemblectl.saving.definition import read_definition, to_object_name
from ensemblectl.saving.dependencies.hash_seeds import check_hash_seeds
from ensemblectl.saving.dependencies.packages import provide_packages
from ensemblectl.saving.direct.rewrite import drop_transform
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.fallbacks.odd_records import describe_odd_record
from ensemblectl.saving.fallbacks.search import run_with_fallbacks
from ensemblectl.saving.fallbacks.single_rows import check_single_rows
from ensemblectl.saving.folder import FUNCTIONS, GENERATED, MANIFEST, MEMBERS, SAMPLES, draft_folder
from ensemblectl.saving.gpu_settings import list_gpu_members
from ensemblectl.saving.independence import check_repeatable, check_rows_independent, extend_categories
from ensemblectl.saving.manifest import build_spec, describe_file, format_manifest
from ensemblectl.saving.matrices import describe_entry_limits
from ensemblectl.saving.null_words import add_literal_values
from ensemblectl.saving.nulls import choose_nulls
from ensemblectl.saving.pickling import pickle_objects
from ensemblectl.saving.plain import PlainEnsemble, Run
from ensemblectl.saving.probes import run_probes
from ensemblectl.saving.records.polars_data import adapt_polars, has_function
from ensemblectl.saving.reference.own_models import measure_drift, run_own_models
from ensemblectl.saving.reference.whole_data import check_index_unneeded, check_whole_data
from ensemblectl.saving.remedies import verify_draft
from ensemblectl.saving.report import SaveReport
from ensemblectl.saving.rules import RuleSetup, Weighting, attach_rule, read_weighting, set_up_rule
from ensemblectl.saving.sample import Sample, read_sample, split_array
from ensemblectl.saving.samples import build_samples, list_unchecked_steps
from ensemblectl.saving.settings.argument import check_settings, read_argument
from ensemblectl.saving.settings.earlier import read_earlier
from ensemblectl.saving.settings.edits import Tree
from ensemblectl.saving.settings.merge import merge_settings
from ensemblectl.saving.signature import Signature, derive_signature
from ensemblectl.saving.storing import store_member
from ensemblectl.saving.succession import find_restart_cause, read_widths
from ensemblectl.saving.unbatched.limits import describe_serialized_limits, list_serialized_tensors
from ensemblectl.saving.user_state import preserve_user_state
from ensemblectl.saving.writers.acceleration import describe_acceleration
from ensemblectl.saving.writers.stored import StoredMember
from ensemblectl.verify.report import describe_flips

__all__ = ["SaveReport", "save"]

_MAX_CALLS = 256
_MAX_BATCHED_RECORDS = 1024
_BATCH_RECORDS = 64
_MAX_RUN_BYTES = 2**29
_MAX_RUN_SECONDS = 60.0
"""Networks from a GPU run on the CPU here, and the verification repeats their calls."""
_MIN_RECORDS = 4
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
    postprocess: Callable[[Any, Any], Any] | None = None,
    batched: bool = False,
    verify: bool = True,
    explain: bool = False,
    manifest: Mapping[str, Any] | None = None,
) -> SaveReport:
    """Write models and the functions around them into a folder, whose ``ensemble.yaml`` can be served without an edit.

    It prints its progress and its report on standard error.

    Example:
        Average two models of the logarithm of a price, and serve the price::

            members = {"trees": (trees, engineer), "linear": (linear, engineer)}
            ensemblectl.save("price", members, postprocess=lambda mean, frame: np.exp(mean), data=houses, batched=True)

    Args:
        folder: The destination, whose name is the ensemble's. The files of an earlier `save` in it are replaced,
            but your settings and comments in its manifest stay.
        members: By name, a model, or a model with its preprocessing function. That function takes a record, and returns
            the model's input with any number of rows.
        combine: Takes each member's output for those rows by name, and the record. It returns an array, a mapping
            of named results, or any other value that JSON can hold.
        data: A DataFrame or a list of records, as clients will send them. A `pathlib.Path` marks a file, and a NumPy
            array a tensor. If no member has a function, it may also be an array of rows.
        rule: Without `combine`, a built-in rule. The default is the mean.
        weights: The members' weights in that rule, by name or in their order.
        postprocess: Takes the rule's output for a record's rows, and the record. It returns what `combine` may return.
        batched: Whether the functions take a DataFrame, and return one row for each of its rows.
        verify: Whether to serve the folder from a new process, and compare its results with those of plain Python.
        explain: Whether to enable explanations, and store 100 records of `data` as their background.
        manifest: Settings to merge into the manifest, under ``metadata`` and ``spec``. Members and tensors are matched
            by their names, and None removes a setting.

    Raises:
        EnsembleError: The ensemble cannot be served as it is, or the served results differ. The folder is unchanged.
    """
    last_function = _choose_last_function(combine, postprocess, has_rule=rule is not None or weights is not None)
    destination = Path(folder).expanduser()
    settings = read_argument(manifest)
    progress = _Progress()
    members, last_function, data = adapt_polars(members, last_function, data, is_batched=batched)
    have_functions = list(map(has_function, members.values())) if isinstance(members, Mapping) else []
    data = data if any(have_functions) else split_array(data)
    sample, record = read_sample(data, _MAX_BATCHED_RECORDS, needs_tensors=not all(have_functions))
    definition = read_definition(members, last_function, record, is_batched=batched)
    definition = replace(definition, has_postprocess=postprocess is not None, earlier_widths=read_widths(destination))
    weighting = None if combine is not None else read_weighting(rule, weights, list(members))

    with (
        draft_folder(destination) as draft,
        tempfile.TemporaryDirectory() as scratch,
        HOSTS.keep_alive(),
        collect_captures() as captures,
        preserve_user_state(definition),
    ):
        check_settings(settings, read_earlier(destination).tree, [model.member for model in definition.models])
        with record_opened_files(captures.paths):
            run_variant = partial(_run_variant, data, sample, record, weighting, progress)
            plain, runs = run_with_fallbacks(definition, record, run_variant)
        sample = sample.move_to_front(runs[0].sample.positions[0])
        warnings = list(plain.notes)
        check_repeatable(plain, runs)
        own_outputs = run_own_models(plain, runs, progress.show, warnings)
        record = choose_nulls(plain, sample, record, warnings)
        if plain.definition.is_batched:
            progress.show(f"running plain Python on all {len(data):,} records", is_slow=len(data) > _MANY_RECORDS)
            _check_batching(plain, data, runs, record, warnings)
        if plain.definition.takes_frames:
            record = extend_categories(plain, runs[0], record)
        try:
            probes = run_probes(plain, sample, record, Path(scratch), has_dtypes=hasattr(data, "dtypes"))
            signature = derive_signature(plain, record, runs, probes, warnings)
            signature = add_literal_values(signature, data)
            setup = set_up_rule(weighting, signature.members, signature.outputs, warnings) if weighting else None
            clock = find_clock_use(plain, signature, runs, warnings)
            name = to_object_name(destination.resolve().name, "ensemble")
            writer = _Writer(plain, signature, setup, draft, name, clock)
            stored = writer.write_members(progress, warnings)
            signature, stored = drop_transform(signature, setup, stored, warnings)
            writer = replace(writer, signature=signature)
            explanation = write_background(data, signature, setup, draft, warnings) if explain else None
            cases = list_cases(plain, signature, setup, len(runs))
            spec = writer.write_spec(stored, cases, explanation, warnings)
            samples = writer.write_manifest(spec, cases)
            warnings += list_unchecked_steps(samples)
        except (ValidationError, ManifestError) as error:
            raise SaveError(f"the ensemble exceeds what a manifest can declare: {error}") from error
        drift = measure_drift(plain, signature, setup, runs, own_outputs, warnings)
        check = ServerCheck(None)
        if verify:
            # A setting that does not fit the tensors should not wait for the server.
            merged = merge_settings(
                _read_generated(draft), read_earlier(destination), settings, str(destination.resolve())
            )
            gpu_members = list_gpu_members(next(documents(merged.text)).value)
            progress.show("serving the folder from a new process", is_slow=True)
            with _naming_files(captures, sample):
                check = _verify(writer, spec, cases, runs, warnings, gpu_members)
            progress.show("finding the packages that the code needs")
        generated = _read_generated(draft)
        warnings += provide_packages(draft, generated["spec"], captures, runs_trials=verify)
        warnings += [*captures.list_warnings(), *captures.describe_files(sample.records)]
        warnings += _write_settings(generated, settings, draft, destination)
        restart_cause = find_restart_cause(destination, draft, warnings)
        acceleration = describe_acceleration(plain.definition.models, stored, _read_generated(draft)["spec"])

    # The server is compared with the stored results, and those with the user's own. The sum bounds the whole.
    difference = None if check.largest_difference is None else check.largest_difference + drift
    flipped = {flips.output: len(flips.mismatched_rows) for flips in check.flips}
    formats = {name: str(member.source["format"]) for name, member in zip(members, stored, strict=True)}
    warnings += plain.prober.list_warnings()
    warnings += _list_limits(signature)
    report = SaveReport(
        destination / MANIFEST,
        formats,
        cases.records,
        len(data),
        difference,
        warnings,
        flipped,
        was_served=verify,
        acceleration=acceleration,
        devices=check.devices,
        restart_cause=restart_cause,
    )
    with show_notes():
        note(str(report))
    return report


def _choose_last_function(combine: Any, postprocess: Any, *, has_rule: bool) -> Any:
    """Return the function that computes the results, or None."""
    if combine is None:
        if postprocess is not None and not callable(postprocess):
            raise SaveError(f"postprocess: got a {type(postprocess).__name__}, expected a function")
        return postprocess
    if postprocess is not None:
        raise SaveError("`postprocess` follows a rule, which `combine` replaces; pass only one of the two functions")
    if has_rule:
        raise SaveError("`rule` and `weights` replace `combine`; pass a function that follows them as `postprocess`")
    return combine


class _Progress:
    """Prints a step if the previous line is some seconds old, so that a quick `save` prints only its report."""

    def __init__(self) -> None:
        self._printed = time.monotonic()

    def show(self, step: str, *, is_slow: bool = False) -> None:
        if is_slow or time.monotonic() - self._printed > _PROGRESS_SECONDS:
            with show_notes():
                note(f"{step} ...")
            self._printed = time.monotonic()


def _run_variant(
    data: Any, sample: Sample, record: Record, weighting: Weighting | None, progress: _Progress, plain: PlainEnsemble
) -> list[Run]:
    """Run the sample with one calling convention, and raise `SaveError` if that does not suit the code."""
    runs = attach_rule(plain, weighting, _run_sample(plain, data, sample, record, progress))
    if plain.definition.takes_single_rows:
        check_repeatable(plain, runs)  # random results would seem to depend on the other rows
        check_single_rows(plain, data, record, runs)
    elif plain.definition.is_batched and plain.definition.has_user_code:
        # An axis of folds, or a tuple of columns, may be as long as the batch by chance.
        plain.run(runs[0].sample.append(sample.take([0])))
        cause = describe_odd_record(plain, runs[0], record)
        if cause is not None:
            # Single rows are no remedy for random code, or for code that mixes the records of `data` too.
            check_repeatable(plain, runs)
            _check_batching(plain, data, runs, record, [])
            raise SaveError(cause)
    return runs


def _run_sample(plain: PlainEnsemble, data: Any, sample: Sample, record: Record, progress: _Progress) -> list[Run]:
    """Run plain Python on as many records as its limits allow."""
    shapes = [{np.shape(each[leaf.tensor]) for each in sample.records} for leaf in record.leaves if leaf.dtype]
    has_files = len(shapes) < len(record.leaves)
    is_one_request = not has_files and all(len(own) == 1 for own in shapes)
    size = _BATCH_RECORDS if plain.definition.is_batched and is_one_request else 1
    count = min(len(sample.records), size * _MAX_CALLS)
    runs: list[Run] = []
    held_bytes = 0
    deadline = time.monotonic() + _MAX_RUN_SECONDS
    for first in range(0, count, size):
        progress.show(f"running plain Python: {first:,} of {count:,} records")
        batch = sample.take(range(first, min(first + size, count)))
        try:
            runs.append(plain.run_timed(batch))
        except SaveError:
            check_index_unneeded(plain, data, batch)
            raise
        held_bytes += runs[-1].size
        is_late = time.monotonic() > deadline and first + size >= _MIN_RECORDS
        if is_late or held_bytes > _MAX_RUN_BYTES:
            break
    return sorted(runs, key=lambda run: run.is_empty)  # the first run is the example for probes and exports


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


def _verify(
    writer: _Writer,
    spec: dict[str, Any],
    cases: StoredCases,
    runs: Sequence[Run],
    warnings: list[str],
    gpu_members: set[str],
) -> ServerCheck:
    """Compare a server with the stored results."""
    if get_captures().builds_sets:
        check_hash_seeds(writer.folder)
    check = verify_draft(writer.folder / MANIFEST, writer.write_manifest, spec, cases, warnings, gpu_members)
    # Reading the clock excuses a difference only if the time has changed the user's own results too.
    if check.dated_steps and not have_expired(writer.plain, runs):
        raise describe_faulty_steps(check.dated_steps)
    warnings += map(describe_flips, check.flips)
    return check


@contextmanager
def _naming_files(captures: Captures, sample: Sample) -> Iterator[None]:
    """Add the files that the code uses to a failed verification, whose server does not find relative paths."""
    try:
        yield
    except VerificationError as error:
        error.args = ("; ".join([str(error), *captures.describe_files(sample.records)]),)
        raise


def _read_generated(draft: Path) -> Any:
    """Return the draft's manifest as plain values, with the remedies of the verification."""
    return next(documents((draft / MANIFEST).read_text("utf-8"))).value


def _write_settings(generated: dict[str, Any], settings: Tree, draft: Path, destination: Path) -> list[str]:
    """Write the final manifest, and return the warnings. The user may have edited the earlier one meanwhile."""
    merged = merge_settings(generated, read_earlier(destination), settings, str(destination.resolve()))
    (draft / GENERATED).write_text(json.dumps(generated), "utf-8")
    (draft / MANIFEST).write_text(merged.text, "utf-8")
    return merged.warnings


@dataclass(frozen=True)
class _Writer:
    """Writes the files of an ensemble into its draft folder."""

    plain: PlainEnsemble
    signature: Signature
    rule: RuleSetup | None
    folder: Path
    name: str
    clock: ClockUse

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
        """Write the functions, and return the manifest's spec without `verification`."""
        files = {FUNCTIONS_ROLE: self._write_functions(warnings)} if self.signature.has_transform else {}
        spec = build_spec(self.signature, self.rule, members, files, self.folder)
        if explanation is not None:
            spec["explanation"] = explanation
        sizes = [sum(values.nbytes for values in case.inputs.values()) // case.items for case in stored.cases]
        largest_mib = max(sizes) >> 20
        if _BODY_MARGIN * largest_mib > Serving().max_body_mib:
            spec["serving"] = {"maxBodyMib": _BODY_MARGIN * largest_mib}
        return spec

    def write_manifest(self, spec: dict[str, Any], stored: StoredCases) -> Samples:
        """Write the manifest and the samples file, and return the content of that."""
        # The digests are those of the manifest as every reader sees it.
        manifest = self.folder / MANIFEST
        manifest.write_text(format_manifest(self.name, spec), "utf-8")
        samples = build_samples(read_manifest(manifest).ensemble.spec, stored.cases, self.clock)
        verification = {"uri": f"file://./{SAMPLES}", "sha256": write_samples(self.folder / SAMPLES, samples)}
        manifest.write_text(format_manifest(self.name, spec | {"verification": verification}), "utf-8")
        return samples

    def _write_functions(self, warnings: list[str]) -> dict[str, Any]:
        definition = self.plain.definition
        layout = self.signature.layout
        objects = {
            "preprocess": [each.function for each in definition.functions],
            definition.last_function: definition.combine,
            CLASSES_KEY: layout.output_classes,
        }
        needs_pandas = layout.takes_frames or any(function.selection for function in layout.functions)
        needs_pandas |= any(map(has_pandas_values, layout.record.columns))
        values = [function.arguments for function in layout.functions]
        if layout.takes_frames:  # its dtypes may need a package
            frame = Leaf(form=Form.FRAME, columns=layout.record.columns)
            values.append(Value(structure=Structure(kind="leaf"), leaves=(frame,)))
        if definition.keeps_types and any(member.call.is_torch for member in layout.members):
            values.append(Value(structure=Structure(kind="leaf"), leaves=(Leaf(form=Form.TORCH),)))
        pickled = pickle_objects(
            "the functions",
            objects,
            values,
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
    warnings = describe_serialized_limits(signature.layout, "inputs", signature.inputs)
    warnings += describe_serialized_limits(signature.layout, "outputs", signature.outputs)
    explained = signature.truncated_inputs | list_serialized_tensors(signature.layout)
    for limit in sorted({spec.max_length for spec in signature.inputs if not spec.fixed}):
        names = [spec.name for spec in signature.inputs if not spec.fixed and spec.max_length == limit]
        if not set(names) <= explained:
            warnings.append(f"{format_names(names)}: a member's input may be up to {limit:,} long; see `maxLength`")
    warnings += describe_entry_limits(signature.layout)
    columns = signature.layout.record.columns
    closed = [str(each.name) for each in columns if each.categories is not None and not each.extends_categories]
    if closed and signature.layout.takes_frames:
        warnings.append(f"{format_names(closed)}: a value beyond the categories of the dtype in `data` is missing")
    for column in columns:
        zone = find_time_zone(column)
        if zone is not None:
            warnings.append(f"{column.name}: your code gets each timestamp in {zone}, the time zone in `data`")
    return warnings
