"""Observes, writes and checks an ensemble whose objects are in this process."""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from ensemble_operator.api.document import documents
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.programs.functions.apps.interfaces import WsgiApp
from ensemble_runtime.programs.functions.project.entry import find_project_app
from ensemblectl.checking.verify.report import describe_flips
from ensemblectl.clients.host.pool import HOSTS
from ensemblectl.saving.checking.check import ServerCheck, ServerCheckError, check_hash_seeds, describe_faulty_steps
from ensemblectl.saving.checking.isolation import Isolation
from ensemblectl.saving.checking.packages import provide_packages
from ensemblectl.saving.checking.remedies import verify_draft
from ensemblectl.saving.checking.succession import find_restart_cause, has_update_reserve, read_widths
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.formats.acceleration import describe_acceleration
from ensemblectl.saving.formats.stored import StoredMember
from ensemblectl.saving.observing.arguments import Arguments
from ensemblectl.saving.observing.cases import StoredCases, list_cases
from ensemblectl.saving.observing.clock import have_expired
from ensemblectl.saving.observing.composed import observe_composed
from ensemblectl.saving.observing.observation import Observation, Workspace
from ensemblectl.saving.observing.predict.attempts import observe_predict
from ensemblectl.saving.packing.captures import Captures
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.reading.definition import LiveModel, to_object_name
from ensemblectl.saving.reading.project import UsedPaths, Variables
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.report import MODULE_FORMAT, SaveReport
from ensemblectl.saving.running.user_state import preserve_changing_state, preserve_user_state
from ensemblectl.saving.tensors.limits import describe_columns, list_limits
from ensemblectl.saving.tensors.padding import describe_paddings
from ensemblectl.saving.tensors.signature import SavedSignature
from ensemblectl.saving.writing.direct import drop_transform
from ensemblectl.saving.writing.folder import MANIFEST, ORIGINALS, draft_folder
from ensemblectl.saving.writing.gpu_settings import allows_gpus, describe_precisions, list_gpu_members
from ensemblectl.saving.writing.samples import list_unchecked_steps
from ensemblectl.saving.writing.settings.argument import check_settings, read_argument
from ensemblectl.saving.writing.settings.edits import Tree
from ensemblectl.saving.writing.settings.merge import merge_settings, read_earlier
from ensemblectl.saving.writing.writer import FolderWriter, write_background
from ensemblectl.util.manifests.files import GENERATED


def save_arguments(
    destination: Path,
    arguments: Arguments,
    manifest: Mapping[str, Any] | None,
    *,
    verify: bool,
    explain: bool,
    isolation: Isolation | None = None,
) -> SaveReport:
    """Write the folder; see `save`.

    Raises:
        EnsembleError: The ensemble cannot be served as it is, or the served results differ. The folder is unchanged.
    """
    settings = read_argument(manifest)
    progress = Progress()
    data, sample, record = arguments.data, arguments.sample, arguments.record
    definition = replace(arguments.definition, earlier_widths=read_widths(destination))
    with (
        draft_folder(destination) as draft,
        tempfile.TemporaryDirectory() as scratch,
        HOSTS.keep_alive(),
        preserve_user_state(definition),
        ExitStack() as cleanup,
    ):
        earlier = read_earlier(destination).tree
        workspace = Workspace(
            data,
            sample,
            record,
            progress,
            Path(scratch),
            arguments.ledger,
            Captures(arguments.included),
            allows_gpus(settings, earlier),
            arguments.observer,
        )
        check_names = partial(check_settings, settings, earlier)
        with _explaining_manifest_limits(), preserve_changing_state(definition, arguments.ledger):
            if definition.predict is None:
                check_names([model.member for model in definition.models])
                observation = observe_composed(workspace, definition, arguments.weighting)
            else:
                observation = observe_predict(workspace, definition, cleanup, arguments.reference, arguments.recording)
                observation = replace(observation, has_list_records=arguments.has_list_records)
                check_names([model.member for model in observation.plain.definition.models])
        observation = replace(observation, is_stateful=arguments.ledger.state is not None)
        arguments.ledger.check_explanations(explain=explain)
        return _write_folder(
            workspace, observation, draft, destination, settings, isolation, verify=verify, explain=explain
        )


def _write_folder(
    workspace: Workspace,
    observation: Observation,
    draft: Path,
    destination: Path,
    settings: Tree,
    isolation: Isolation | None,
    *,
    verify: bool,
    explain: bool,
) -> SaveReport:
    """Write and check the draft."""
    plain, rule = observation.plain, observation.rule
    project = plain.definition.project
    captures = workspace.captures
    warnings = list(observation.warnings)
    with _explaining_manifest_limits():
        name = to_object_name(destination.resolve().name, "ensemble")
        writer = FolderWriter(observation, observation.signature, draft, name, captures)
        stored = writer.write_members(workspace.progress, warnings)
        signature, stored = drop_transform(observation.signature, rule, stored, warnings)
        writer = replace(writer, signature=signature)
        explanation = write_background(workspace.data, signature, rule, draft, warnings) if explain else None
        cases = observation.cases or list_cases(plain, signature, rule, len(observation.runs))
        spec = writer.write_spec(stored, cases, explanation, warnings)
        captures.check_credentials()
        variables, paths = _find_surroundings(observation, workspace)
        _add_options(spec, variables.dump_options() | paths.dump_options())
        warnings += list_unchecked_steps(writer.write_manifest(spec, cases))

    check = ServerCheck(None)
    if verify:
        # A setting that does not fit the tensors should not wait for the server.
        merged = merge_settings(_read_generated(draft), read_earlier(destination), settings, str(destination.resolve()))
        gpu_members = list_gpu_members(next(documents(merged.text)).value)
        workspace.progress.show("serving the folder from a new process", is_slow=True)
        with _naming_files(captures, workspace.sample) if project is None else nullcontext():
            check = _verify(writer, spec, cases, warnings, gpu_members, isolation)
        workspace.progress.show("finding the packages that the code needs")

    generated = _read_generated(draft)
    warnings += provide_packages(draft, generated["spec"], captures, isolation, runs_trials=verify)
    if project is None:  # the survey of a project has stored its files
        warnings += captures.describe_files(workspace.sample.records)
    warnings += _write_settings(generated, settings, draft, destination)
    restart_cause = find_restart_cause(destination, draft, warnings)
    pods_can_switch = has_update_reserve(destination)
    warnings += plain.prober.list_warnings()
    warnings += _list_member_limits(observation, signature, draft)
    warnings += describe_columns(signature)

    # The server is compared with the stored results, and those with the user's own. The sum bounds the whole.
    difference = None if check.largest_difference is None else check.largest_difference + observation.drift
    models = plain.definition.models
    speedups = {model.name: check.speedups[model.member] for model in models if model.member in check.speedups}
    formats = {model.name: _name_format(model, member) for model, member in zip(models, stored, strict=True)}
    mismatches = {flips.output: len(flips.mismatched_rows) for flips in check.flips}
    final_spec = _read_generated(draft)["spec"]
    estimators = _list_estimators(observation, final_spec, check, verify=verify)
    # The placeholder of a function without planned calls has no engine, although the function's estimators may.
    may_have_estimators = estimators is None or len(estimators) > 0
    is_misleading = may_have_estimators and not observation.originals
    return SaveReport(
        destination / MANIFEST,
        formats,
        cases.records,
        len(workspace.data),
        difference,
        warnings,
        mismatches,
        was_served=verify,
        acceleration={} if is_misleading else describe_acceleration(models, stored, final_spec),
        devices=check.devices,
        restart_cause=restart_cause,
        pods_can_switch=pods_can_switch,
        calls=observation.calls,
        modules=observation.module_notes,
        placement=observation.placement,
        precisions=describe_precisions(models),
        padding=describe_paddings(plain, observation.signature),
        speedups=speedups,
        estimators=estimators,
        variables=variables.describe(),
        paths=paths.describe(),
        side_effect=workspace.ledger.side_effect if plain.is_sealed else None,
        has_outside_effects=workspace.ledger.has_outside_effects,
        state=workspace.ledger.state,
        is_wsgi=isinstance(find_project_app(), WsgiApp),
        record_limit=_explain_record_limit(workspace, observation, cases),
    )


def _list_member_limits(observation: Observation, signature: SavedSignature, draft: Path) -> list[str]:
    if observation.plain.definition.predict is not None:
        return list_limits(signature, has_originals=True) if observation.originals else []
    takes_any_rows = signature.results is not None and not signature.is_batched
    return list_limits(signature, has_originals=takes_any_rows and (draft / ORIGINALS).exists())


def _list_estimators(
    observation: Observation, spec: Mapping[str, Any], check: ServerCheck, *, verify: bool
) -> Sequence[str] | None:
    """Return `SaveReport.estimators`."""
    plain = observation.plain
    if plain.definition.predict is None or spec.get("disableEngines") or "sklearn.base" not in sys.modules:
        return ()
    return check.estimators if verify and not plain.is_sealed else None


def _name_format(model: LiveModel, member: StoredMember) -> str:
    return str(member.source["format"]) if model.module_digest is None else MODULE_FORMAT


def _explain_record_limit(workspace: Workspace, observation: Observation, cases: StoredCases) -> str:
    """Return why the checks cover fewer records than `data` has, if they do."""
    traced = sum(len(run.sample.records) for run in observation.runs)
    if cases.records < traced:
        return "the samples file has no space for more"
    ledger = workspace.ledger
    if ledger.has_outside_effects:
        return "each may run only twice, and `save` limits its time"
    if observation.plain.definition.project is not None and not ledger.has_side_effects:
        return f"`save` limits its time, and has compared the stored copy with the project on {len(ledger.counts):,}"
    return "`save` limits its time and its memory"


def _add_options(spec: dict[str, Any], options: Mapping[str, Any]) -> None:
    """Models without functions have no transform."""
    for transform in spec.get("transforms", ()):
        transform["options"] |= options


def _find_surroundings(observation: Observation, workspace: Workspace) -> tuple[Variables, UsedPaths]:
    """Return what the functions need from a server. The survey of a project has found it."""
    project = observation.plain.definition.project
    if project is not None:
        return project.variables, project.paths
    captures = workspace.captures
    return captures.select_variables(), captures.describe_paths(workspace.sample.records)


@contextmanager
def _explaining_manifest_limits() -> Iterator[None]:
    try:
        yield
    except (ValidationError, ManifestError) as error:
        raise SaveError(f"the ensemble exceeds what a manifest can declare: {error}") from error


def _verify(
    writer: FolderWriter,
    spec: dict[str, Any],
    cases: StoredCases,
    warnings: list[str],
    gpu_members: set[str],
    isolation: Isolation | None,
) -> ServerCheck:
    """Compare a server with the stored results."""
    plain = writer.observation.plain
    if writer.captures.builds_sets and not plain.is_sealed:
        check_hash_seeds(writer.folder, isolation)
    check = verify_draft(writer.folder / MANIFEST, writer.write_manifest, spec, cases, warnings, gpu_members, isolation)
    # Reading the clock excuses a difference only if the time has changed the user's own results too.
    if check.dated_steps and not plain.is_sealed and not have_expired(plain, writer.observation.runs):
        raise describe_faulty_steps(check.dated_steps)
    warnings += map(describe_flips, check.flips)
    if isolation is not None:
        warnings += isolation.list_warnings()
    return check


@contextmanager
def _naming_files(captures: Captures, sample: Sample) -> Iterator[None]:
    """Add the files that the code uses to a failed verification, whose server does not find relative paths."""
    try:
        yield
    except ServerCheckError as error:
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
