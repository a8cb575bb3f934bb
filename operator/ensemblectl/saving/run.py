"""The function `ensemblectl.save`; see docs/reference/save.md."""

from __future__ import annotations

import inspect
import json
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from ensemble_operator.api.document import documents
from ensemble_runtime.errors import ManifestError
from ensemblectl.host.pool import HOSTS
from ensemblectl.messages import note, show_notes
from ensemblectl.saving.checking.check import ServerCheck, VerificationError, describe_faulty_steps
from ensemblectl.saving.checking.dependencies.hash_seeds import check_hash_seeds
from ensemblectl.saving.checking.dependencies.packages import provide_packages
from ensemblectl.saving.checking.remedies import verify_draft
from ensemblectl.saving.checking.succession import find_restart_cause, read_widths
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.cases import StoredCases, list_cases
from ensemblectl.saving.observing.clock import have_expired
from ensemblectl.saving.observing.observation import Observation, Workspace
from ensemblectl.saving.observing.predict.arguments import read_predict
from ensemblectl.saving.observing.predict.observation import observe_predict
from ensemblectl.saving.observing.stages import observe_stages
from ensemblectl.saving.packing.capture.findings import Captures, collect_captures, get_captures
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.reading.definition import read_definition, to_object_name
from ensemblectl.saving.reading.records.list_data import adapt_lists, is_list_data
from ensemblectl.saving.reading.records.polars_data import adapt_polars, has_function
from ensemblectl.saving.reading.records.text_data import adapt_texts
from ensemblectl.saving.reading.sample import Sample, read_sample, split_array
from ensemblectl.saving.report import SaveReport
from ensemblectl.saving.running.user_state import preserve_user_state
from ensemblectl.saving.tensors.limits import list_limits
from ensemblectl.saving.tensors.padding import describe_paddings
from ensemblectl.saving.tensors.rules import read_weighting
from ensemblectl.saving.writers.acceleration import describe_acceleration
from ensemblectl.saving.writing.background import write_background
from ensemblectl.saving.writing.direct.rewrite import drop_transform
from ensemblectl.saving.writing.folder import GENERATED, MANIFEST, ORIGINALS, draft_folder
from ensemblectl.saving.writing.gpu_settings import allows_gpus, describe_precisions, list_gpu_members
from ensemblectl.saving.writing.samples import list_unchecked_steps
from ensemblectl.saving.writing.settings.argument import check_settings, read_argument
from ensemblectl.saving.writing.settings.earlier import read_earlier
from ensemblectl.saving.writing.settings.edits import Tree
from ensemblectl.saving.writing.settings.merge import merge_settings
from ensemblectl.saving.writing.writer import FolderWriter
from ensemblectl.verify.report import describe_flips

__all__ = ["SaveReport", "save"]

_MAX_RECORDS = 1024


def save(
    folder: str | os.PathLike[str],
    members: Mapping[str, Any],
    combine: Callable[[dict[str, Any], Any], Any] | None = None,
    *,
    data: Any,
    predict: Callable[[Any], Any] | None = None,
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
        data: A DataFrame, or a list of records or strings, as clients will send them. A `pathlib.Path` marks a file,
            and a NumPy array a tensor. If no member has a function, it may also be an array of rows, and with
            `predict` a list of lists.
        predict: The whole ensemble as one function of a record, which calls the models itself. `members` then names
            those whose calls are to be planned, and may be empty.
        rule: Without `combine`, a built-in rule. The default is the mean.
        weights: The members' weights in that rule, by name or in their order.
        postprocess: Takes the rule's output for a record's rows, and the record. It returns what `combine` may return.
        batched: Whether the functions take a DataFrame, and return one row for each of its rows. `predict` takes
            several records in the form of `data`.
        verify: Whether to serve the folder from a new process, and compare its results with those of plain Python.
        explain: Whether to enable explanations, and store 100 records of `data` as their background.
        manifest: Settings to merge into the manifest, under ``metadata`` and ``spec``. Members and tensors are matched
            by their names, and None removes a setting.

    Raises:
        EnsembleError: The ensemble cannot be served as it is, or the served results differ. The folder is unchanged.
    """
    has_rule = rule is not None or weights is not None
    last_function = _choose_last_function(combine, postprocess, predict, has_rule=has_rule)
    destination = Path(folder).expanduser()
    settings = read_argument(manifest)
    progress = Progress()
    entries = members if predict is None else {}  # the models of `predict` never get a record from the server
    entries, last_function, data = adapt_polars(entries, last_function, data, is_batched=batched)
    entries, last_function, data = adapt_texts(entries, last_function, data)
    has_list_records = callable(predict) and is_list_data(data)
    if has_list_records:
        last_function, data = adapt_lists(last_function, data)
    have_functions = list(map(has_function, entries.values())) if isinstance(entries, Mapping) else []
    if predict is None and not any(have_functions):
        data = split_array(data)
    sample, record = read_sample(data, _MAX_RECORDS, needs_tensors=not all(have_functions))
    if predict is None:
        definition = read_definition(entries, last_function, record, is_batched=batched)
    else:
        definition = read_predict(members, last_function, record, is_batched=batched, is_frame=hasattr(data, "dtypes"))
    definition = replace(definition, has_postprocess=postprocess is not None, earlier_widths=read_widths(destination))
    weighting = read_weighting(rule, weights, list(entries)) if combine is None and predict is None else None

    with (
        draft_folder(destination) as draft,
        tempfile.TemporaryDirectory() as scratch,
        HOSTS.keep_alive(),
        collect_captures(),
        preserve_user_state(definition),
        ExitStack() as cleanup,
    ):
        earlier = read_earlier(destination).tree
        workspace = Workspace(data, sample, record, progress, Path(scratch), allows_gpus(settings, earlier))
        check_names = partial(check_settings, settings, earlier)
        with _explaining_manifest_limits():
            if predict is None:
                check_names([model.member for model in definition.models])
                observation = observe_stages(workspace, definition, weighting)
            else:
                observation = observe_predict(workspace, definition, cleanup)
                observation = replace(observation, has_list_records=has_list_records)
                check_names([model.member for model in observation.plain.definition.models])
        report = _write_folder(workspace, observation, draft, destination, settings, verify=verify, explain=explain)

    with show_notes():
        note(str(report))
    return report


def _write_folder(
    workspace: Workspace,
    observation: Observation,
    draft: Path,
    destination: Path,
    settings: Tree,
    *,
    verify: bool,
    explain: bool,
) -> SaveReport:
    """Write and check the draft."""
    plain, rule = observation.plain, observation.rule
    captures = get_captures()
    warnings = list(observation.warnings)
    with _explaining_manifest_limits():
        name = to_object_name(destination.resolve().name, "ensemble")
        writer = FolderWriter(observation, observation.signature, draft, name)
        stored = writer.write_members(workspace.progress, warnings)
        signature, stored = drop_transform(observation.signature, rule, stored, warnings)
        writer = replace(writer, signature=signature)
        explanation = write_background(workspace.data, signature, rule, draft, warnings) if explain else None
        cases = observation.cases or list_cases(plain, signature, rule, len(observation.runs))
        spec = writer.write_spec(stored, cases, explanation, warnings)
        warnings += list_unchecked_steps(writer.write_manifest(spec, cases))

    check = ServerCheck(None)
    if verify:
        # A setting that does not fit the tensors should not wait for the server.
        merged = merge_settings(_read_generated(draft), read_earlier(destination), settings, str(destination.resolve()))
        gpu_members = list_gpu_members(next(documents(merged.text)).value)
        workspace.progress.show("serving the folder from a new process", is_slow=True)
        with _naming_files(captures, workspace.sample):
            check = _verify(writer, spec, cases, warnings, gpu_members)
        workspace.progress.show("finding the packages that the code needs")

    generated = _read_generated(draft)
    warnings += provide_packages(draft, generated["spec"], captures, runs_trials=verify)
    warnings += [*captures.list_warnings(), *captures.describe_files(workspace.sample.records)]
    warnings += _write_settings(generated, settings, draft, destination)
    restart_cause = find_restart_cause(destination, draft, warnings)
    warnings += plain.prober.list_warnings()
    warnings += list_limits(signature, has_originals=(draft / ORIGINALS).exists() or bool(observation.originals))

    # The server is compared with the stored results, and those with the user's own. The sum bounds the whole.
    difference = None if check.largest_difference is None else check.largest_difference + observation.drift
    models = plain.definition.models
    return SaveReport(
        destination / MANIFEST,
        {model.name: str(member.source["format"]) for model, member in zip(models, stored, strict=True)},
        cases.records,
        len(workspace.data),
        difference,
        warnings,
        {flips.output: len(flips.mismatched_rows) for flips in check.flips},
        was_served=verify,
        acceleration=describe_acceleration(models, stored, _read_generated(draft)["spec"]),
        devices=check.devices,
        restart_cause=restart_cause,
        calls=observation.calls,
        placement=observation.placement,
        precisions=describe_precisions(models),
        padding=describe_paddings(plain, observation.signature),
    )


@contextmanager
def _explaining_manifest_limits() -> Iterator[None]:
    try:
        yield
    except (ValidationError, ManifestError) as error:
        raise SaveError(f"the ensemble exceeds what a manifest can declare: {error}") from error


def _choose_last_function(combine: Any, postprocess: Any, predict: Any, *, has_rule: bool) -> Any:
    """Return the function that computes the results, or None."""
    if predict is not None:
        if has_rule or combine is not None or postprocess is not None:
            raise SaveError("`predict` is the whole ensemble; remove `combine`, `postprocess`, `rule` and `weights`")
        if inspect.iscoroutinefunction(predict):
            raise SaveError("predict: got an async function; pass `lambda record: asyncio.run(predict(record))`")
        return predict
    if combine is None:
        if postprocess is not None and not callable(postprocess):
            raise SaveError(f"postprocess: got a {type(postprocess).__name__}, expected a function")
        return postprocess
    if postprocess is not None:
        raise SaveError("`postprocess` follows a rule, which `combine` replaces; pass only one of the two functions")
    if has_rule:
        raise SaveError("`rule` and `weights` replace `combine`; pass a function that follows them as `postprocess`")
    return combine


def _verify(
    writer: FolderWriter,
    spec: dict[str, Any],
    cases: StoredCases,
    warnings: list[str],
    gpu_members: set[str],
) -> ServerCheck:
    """Compare a server with the stored results."""
    if get_captures().builds_sets:
        check_hash_seeds(writer.folder)
    check = verify_draft(writer.folder / MANIFEST, writer.write_manifest, spec, cases, warnings, gpu_members)
    # Reading the clock excuses a difference only if the time has changed the user's own results too.
    if check.dated_steps and not have_expired(writer.observation.plain, writer.observation.runs):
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
