"""Leads through the steps that save a project, in the caller's process.

The project's code may print, exit or crash, so that process never imports it. It turns the arguments of `save` into a
request with absolute paths, and passes that to a new process for each step.
"""

from __future__ import annotations

import os
import posixpath
import shutil
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from ensemble_runtime.config.transforms.functions import LARGE_FILE_ROLES, MULTIPART_TYPE, PROJECT_ROLE, AppOptions
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.programs.functions.project.index import Entry
from ensemblectl.saving.checking.succession import read_spec
from ensemblectl.saving.errors import DependenceError, ReproductionError, SaveError
from ensemblectl.saving.observing.predict.reference import ReferenceResults
from ensemblectl.saving.observing.predict.varying import find_process_keys, find_varying_keys
from ensemblectl.saving.observing.results import have_same_results
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.project.apps import read_bodies, reject_ui_script
from ensemblectl.saving.project.build import build_project, describe_failure_with_members
from ensemblectl.saving.project.files.unstored import WrittenFiles
from ensemblectl.saving.project.messages import NO_MEMBER, BuildRequest, Request, Survey
from ensemblectl.saving.project.overlay import open_overlay
from ensemblectl.saving.project.processes import run_step, start_step
from ensemblectl.saving.project.storing import ProjectFiles, store_project
from ensemblectl.saving.project.survey import survey_project
from ensemblectl.saving.reading.data_files import DataFiles, read_data
from ensemblectl.saving.reading.file_records import (
    FileArguments,
    describe_file_records,
    list_sent_files,
    locate_files,
)
from ensemblectl.saving.report import SaveReport
from ensemblectl.saving.writing.folder import DRAFT_PREFIX
from ensemblectl.saving.writing.settings.argument import read_argument

RunBuild = Callable[[BuildRequest], SaveReport]
_run_new_build: RunBuild = partial(run_step, build_project)


@dataclass(frozen=True)
class Options:
    """See `save`."""

    include: Sequence[str]
    exclude: Sequence[str]
    batched: bool
    verify: bool
    explain: bool
    manifest: Mapping[str, Any] | None


def make_request(
    destination: Path, root: Path, entry: Entry, data: Any, options: Options, members: Any = None
) -> Request:
    """Return a request whose paths are absolute, because its processes change their working directories.

    Raises:
        EnsembleError: `data` cannot be read, or `members` has the wrong type.
    """
    if isinstance(members, Mapping) and members:
        raise SaveError("members: a project loads its own models; leave it out, or narrow them with a list of names")
    files = DataFiles((), data)
    if isinstance(data, str | os.PathLike):
        path = Path(data).expanduser().absolute()
        files = read_data(path, is_batched=options.batched) if entry.app is None else read_bodies(path, entry.app)
    records, file_arguments = _locate_files(files, root, entry.app)
    return Request(
        destination=destination.absolute(),
        root=root,
        entry=entry,
        data=records,
        file_arguments=file_arguments,
        data_files=list(map(_normalize, files.paths)),
        sent_files=list(map(_normalize, list_sent_files(records))),
        members=[NO_MEMBER] if members == {} else _to_list(members or ()),
        include=[_read_pattern(pattern, root) for pattern in _to_list(options.include)],
        exclude=[_read_pattern(pattern, root) for pattern in _to_list(options.exclude)],
        batched=options.batched,
        verify=options.verify,
        explain=options.explain,
        manifest=options.manifest,
    )


def _locate_files(files: DataFiles, root: Path, app: AppOptions | None) -> tuple[Any, FileArguments]:
    """Return the records with a `Path` for each file, and the form in which the function gets those."""
    if files.records is None:
        records, arguments = describe_file_records(files.paths)
        if app is not None and app.posts_json:
            remedy = f"pass --header 'Content-Type: {MULTIPART_TYPE}' for the field `file`, or their own media type"
            raise SaveError(f"data: got a folder of files, which JSON cannot hold; {remedy}")
        is_upload = app is not None and app.content_type == MULTIPART_TYPE
        return records, FileArguments() if is_upload else arguments
    if app is not None and app.content_type != MULTIPART_TYPE:
        return files.records, FileArguments()
    folders = [Path.cwd(), root, *(path.parent for path in files.paths[:1])]
    records, arguments = locate_files(files.records, folders)
    return records, arguments if app is None else FileArguments()


def _normalize(path: Path) -> Path:
    return Path(posixpath.normpath(path))


def _to_list(values: Any) -> list[str]:
    return [os.fspath(values)] if isinstance(values, str | os.PathLike) else list(map(os.fspath, values))


def _read_pattern(pattern: str, root: Path) -> str:
    """Return a pattern within the project as a relative one, and any other as an absolute one."""
    path = _normalize(root / Path(pattern.strip().replace("\\", "/")).expanduser())
    return str(path.relative_to(root) if path.is_relative_to(root) else path)


def run_survey(request: Request, live: ReferenceResults | None = None) -> Survey:
    """Run a project in its own folder. `live` has the results of its function in this process, which then count.

    Raises:
        EnsembleError: The project fails, or gives other results than `live`.
    """
    _check_request(request)
    with open_overlay(request.root) as overlay:
        copies_folder = None if overlay.obstacle is None else overlay.upper
        survey = run_step(survey_project, replace(request, copies_folder=copies_folder), overlay.launcher)
        overlay.keep_new_files(partial(WrittenFiles(survey.accesses).is_input, imported_ns=survey.imported_ns))
    survey = replace(survey, overlay_obstacle=overlay.obstacle)
    return survey if live is None else _adopt_reference(survey, live, request.surveyed_rows)


def save_project(request: Request) -> SaveReport:
    """Survey and store a project, and write its folder. The second interpreter starts while the first one works.

    Raises:
        EnsembleError: See `run_survey` and `save_surveyed_project`.
    """
    with start_step(build_project) as run_build:
        return save_surveyed_project(request, run_survey(request), run_build)


def save_surveyed_project(request: Request, survey: Survey, run_build: RunBuild = _run_new_build) -> SaveReport:
    """Store a project, and write its folder.

    Raises:
        EnsembleError: The stored project fails, or gives other results. The folder is unchanged.
    """
    survey.ledger.check_explanations(explain=request.explain)
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as staging:
        files = store_project(request, survey, Path(staging, "project.zip"), _count_large_files(request.destination))
        stored = files.stored
        build = BuildRequest(
            request,
            survey,
            stored.files,
            stored.digests,
            files.originals,
            files.variables,
            files.environment,
            files.paths,
        )
        try:
            report = _build(build, run_build)
        except EnsembleError as error:
            error.args = ("\n".join([str(error), *_list_hints(files)]),)
            raise
    warnings = [*survey.file_arguments.describe_guesses(), *files.warnings, *report.warnings]
    return replace(report, project=files.lines, warnings=warnings, is_app=request.entry.app is not None)


def _check_request(request: Request) -> None:
    if sys.platform == "win32":
        raise SaveError("a project cannot be saved on Windows; run `save` in WSL or in a container")
    if not request.root.is_dir():
        raise SaveError(f"--project: there is no folder {request.root}")
    if Path.home().resolve().is_relative_to(request.root):
        raise SaveError(f"the project's folder would be all of {request.root}; move the project into one of its own")
    if request.root.is_relative_to(request.destination.resolve()):
        raise SaveError(f"{request.destination} holds the project itself; save into a new folder, such as `ensemble`")
    read_argument(request.manifest)
    reject_ui_script(request.entry)


def _adopt_reference(survey: Survey, live: ReferenceResults, rows: Sequence[int] | None) -> Survey:
    surveyed = live.results if rows is None else [live.results[row] for row in rows]
    pairs = list(zip(surveyed, survey.reference.results, strict=False))
    reference = replace(live, results=live.results[: len(pairs)]) if rows is None else live
    reference = reference.add_varying(survey.reference.varying)
    for expected, result in pairs:
        if survey.ledger.has_side_effects:  # no record has been repeated in one process
            reference = reference.add_varying(find_varying_keys(expected, result))
        reference = reference.add_varying(find_process_keys(expected, result))
    expected_results = [expected.mask(reference.varying) for expected, _ in pairs]
    imported_results = [result.mask(reference.varying) for _, result in pairs]
    is_comparable = survey.ledger.has_repeatable_results
    if is_comparable and not have_same_results(expected_results, imported_results):
        raise ReproductionError("a new import gives other results than the live function")
    return replace(survey, reference=reference.without_objects())


def _count_large_files(folder: Path) -> int | None:
    spec = read_spec(folder)
    if spec is None or not spec.transforms:
        return None
    roles = set(spec.transforms[0].files or ())
    return len(roles.intersection(LARGE_FILE_ROLES)) if PROJECT_ROLE in roles else None


def _build(build: BuildRequest, run_build: RunBuild) -> SaveReport:
    """Write the folder with members, or else without any, because an exporter may fail in any way."""
    destination = build.request.destination
    drafts = set(destination.glob(f"{DRAFT_PREFIX}*"))
    try:
        return run_build(build)
    except (ReproductionError, DependenceError):
        raise
    except EnsembleError as error:
        if build.survey.ledger.has_outside_effects:  # a second attempt would run the records a third time
            error.args = (f"{error}\nto serve the models as they are, pass --member none",)
            raise
        obstacle = describe_failure_with_members(error)
    finally:
        for draft in set(destination.glob(f"{DRAFT_PREFIX}*")) - drafts:  # a crash leaves one behind
            shutil.rmtree(draft, ignore_errors=True)
    Progress().show("trying again without members", is_slow=True)
    return _run_new_build(replace(build, obstacle=obstacle))


def _list_hints(files: ProjectFiles) -> list[str]:
    """A missing file or value is the usual cause of a failure."""
    return [*files.lines[1:], *(f"warning: {warning}" for warning in files.warnings)]
