"""The function `ensemblectl.save`; see docs/reference/save.md.

It decides how the ensemble is stored. A project is saved from its source, and live objects are pickled. A live
`predict` that needs more than a pickle holds, such as a file, is saved from its source too if it has one.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

from ensemble_runtime.config.transforms.functions import AppOptions
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.programs.functions.apps.interfaces import accepts_arguments
from ensemble_runtime.programs.functions.project.index import Entry
from ensemblectl.saving.checking.succession import read_spec
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.arguments import Arguments, read_arguments
from ensemblectl.saving.observing.predict.devices import may_use_gpu
from ensemblectl.saving.observing.predict.programs import ProgramCopy
from ensemblectl.saving.observing.predict.reference import ReferenceResults, run_reference, run_watched
from ensemblectl.saving.packing.captures import Captures
from ensemblectl.saving.packing.outside import record_opened_files
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.project.app_server import (
    GUNICORN_FILE,
    add_server_options,
    describe_workers,
    read_gunicorn_settings,
)
from ensemblectl.saving.project.apps import parse_headers, read_app_options, suggest_app
from ensemblectl.saving.project.messages import Request
from ensemblectl.saving.project.steps import Options, make_request, run_survey, save_project, save_surveyed_project
from ensemblectl.saving.project.survey import list_user_modules
from ensemblectl.saving.project.target import find_source, parse_target
from ensemblectl.saving.reading.data_files import read_data
from ensemblectl.saving.reading.file_records import describe_file_records
from ensemblectl.saving.report import SaveReport
from ensemblectl.saving.run import save_arguments
from ensemblectl.saving.running.ledger import RunLedger
from ensemblectl.saving.running.prober import silence_output
from ensemblectl.saving.running.user_state import preserve_changing_state
from ensemblectl.saving.tensors.rules import read_weighting
from ensemblectl.saving.writing.folder import MANIFEST
from ensemblectl.saving.writing.settings.argument import declares_side_effects, read_argument
from ensemblectl.util.messages import format_names, note, show_notes

__all__ = ["SaveReport", "parse_headers", "save"]

_DECLARED_EFFECT = "`manifest` declares `sideEffects`"

_TRIED_RECORDS = 4


def save(
    folder: str | os.PathLike[str],
    members: Mapping[str, Any] | Sequence[str] | None = None,
    combine: Callable[[dict[str, Any], Any], Any] | None = None,
    *,
    data: Any,
    predict: Callable[[Any], Any] | str | None = None,
    app: Any = None,
    path: str | None = None,
    method: str | None = None,
    headers: Mapping[str, str] | None = None,
    workers: int | str | None = None,
    threads: int | None = None,
    rule: str | None = None,
    weights: Mapping[str, float] | Sequence[float] | None = None,
    postprocess: Callable[[Any, Any], Any] | None = None,
    batched: bool = False,
    verify: bool = True,
    explain: bool = False,
    manifest: Mapping[str, Any] | None = None,
    project: str | os.PathLike[str] | None = None,
    include: Sequence[str] = (),
    exclude: Sequence[str] = (),
) -> SaveReport:
    """Write models and the functions around them into a folder, whose ``ensemble.yaml`` can be served without an edit.

    It prints its progress and its report on standard error.

    Example:
        Average two models of the logarithm of a price, and serve the price::

            members = {"trees": (trees, engineer), "linear": (linear, engineer)}
            ensemblectl.save("price", members, postprocess=lambda mean, frame: np.exp(mean), data=houses, batched=True)

        Serve the function `predict` of the file ``infer.py`` in the working directory, with all that it needs::

            ensemblectl.save("fraud", predict="infer:predict", data="records.jsonl")

        Serve a Flask or FastAPI app with all its routes, and accelerate the models that ``/predict`` calls::

            ensemblectl.save("fraud", app="app:app", path="/predict", data="bodies.jsonl")

    Args:
        folder: The destination, whose name is the ensemble's. The files of an earlier `save` in it are replaced,
            but your settings and comments in its manifest stay.
        members: By name, a model, or a model with its preprocessing function. That function takes a record, and returns
            the model's input with any number of rows. For a project, names or patterns that narrow the models it finds.
        combine: Takes each member's output for those rows by name, and the record. It returns an array, a mapping
            of named results, or any other value that JSON can hold.
        data: A DataFrame, or a list of records or strings, as clients will send them. A `pathlib.Path` marks a file,
            and a NumPy array a tensor. If no member has a function, it may also be an array of rows, and with
            `predict` a list of lists. A path names a file of JSON Lines, JSON, CSV or Parquet, or a folder of files.
        predict: The whole ensemble as one function of a record, which calls the models itself. `members` then names
            those whose calls are to be planned; ``{}`` disables all engines. A string such as ``infer:predict`` names
            the function of a project, which is saved from its source.
        app: In place of `predict`, a WSGI or an ASGI app of a project, such as ``app:app`` or ``app:create_app()``.
            It may also be the object, if an importable module holds it.
        path: The route of `app` to which each record of `data` is posted.
        method: That of these requests. It is POST, or else GET, which sends a record as the query.
        headers: Those of these requests. Content-Type decides how a record is encoded, and is JSON by default.
            ``$NAME`` in a value stands for an environment variable.
        workers: The processes of `app`, or ``auto`` for as many as the plan needs, if it keeps no state between
            requests. The default is that of the project's ``gunicorn.conf.py``, or else 1.
        threads: The threads of each process of a WSGI app, with the same default.
        rule: Without `combine`, a built-in rule. The default is the mean.
        weights: The members' weights in that rule, by name or in their order.
        postprocess: Takes the rule's output for a record's rows, and the record. It returns what `combine` may return.
        batched: Whether the functions take a DataFrame, and return one row for each of its rows. `predict` takes
            several records in the form of `data`.
        verify: Whether to serve the folder from a new process, and compare its results with those of plain Python.
        explain: Whether to enable explanations, and store 100 records of `data` as their background.
        manifest: Settings to merge into the manifest, under ``metadata`` and ``spec``. Members and tensors are matched
            by their names, and None removes a setting.
        project: The folder of a project. The default is the working directory.
        include: Paths or patterns of a project's files that are stored although they would be left out. For live
            objects, the names of captured values that are stored although they look like secrets.
        exclude: Paths or patterns of a project's files that are left out.

    Raises:
        EnsembleError: The ensemble cannot be served as it is, or the served results differ. The folder is unchanged.
    """
    has_rule = rule is not None or weights is not None
    has_function = any(function is not None for function in (predict, combine, postprocess))
    app_options = _read_app(app, path, method, headers, has_conflict=any((has_function, has_rule, batched, explain)))
    _check_server_arguments(app, workers, threads)
    last_function = _choose_last_function(combine, postprocess, predict, has_rule=has_rule)
    destination = Path(folder).expanduser()
    options = Options(include, exclude, batched=batched, verify=verify, explain=explain, manifest=manifest)
    ledger = RunLedger(_DECLARED_EFFECT if declares_side_effects(read_argument(manifest)) else None)
    if isinstance(predict, str) or app_options is not None:
        root, entry = _find_entry(predict, app, app_options, project)
        request = make_request(destination, root, entry, data, options, members)
        request = replace(request, ledger=ledger)
        report = save_project(request) if app is None else _save_app(request, workers, threads)
    elif project is not None:
        raise SaveError('`project` needs the name of its function, as in predict="infer:predict"')
    else:
        data = _read_records(data, is_batched=batched)
        models = {} if members is None and predict is not None else members
        arguments = read_arguments(models, last_function, data, predict=predict, batched=batched)
        definition = replace(
            arguments.definition, has_postprocess=postprocess is not None, allows_engines=members != {}
        )
        has_weighting = combine is None and predict is None
        names = [model.name for model in definition.models]
        weighting = read_weighting(rule, weights, names) if has_weighting else None
        arguments = replace(arguments, definition=definition, weighting=weighting, ledger=ledger, included=include)
        report = _save_objects(destination, arguments, options, predict, data)

    report = replace(report, manifest=destination / MANIFEST)
    with show_notes():
        note(str(report))
    return report


def _read_app(
    app: Any, path: str | None, method: str | None, headers: Mapping[str, str] | None, *, has_conflict: bool
) -> AppOptions | None:
    """Return how records are posted to a web app, if there is one."""
    if app is None and (path is not None or method is not None or headers):
        raise SaveError("--path, --method and --header describe the requests to a web app; name it with --app")
    if app is None:
        return None
    if has_conflict:
        raise SaveError("`app` is the whole ensemble; remove any other function or rule, `batched` and `explain`")
    return read_app_options(path, headers or {}, method)


def _check_server_arguments(app: Any, workers: int | str | None, threads: int | None) -> None:
    if app is None and (workers is not None or threads is not None):
        raise SaveError("--workers and --threads need --app; for a function, set `serving.transformWorkers`")


def _save_app(request: Request, workers: int | str | None, threads: int | None) -> SaveReport:
    """Save a web app with the settings of its own server."""
    assert request.entry.app is not None
    gunicorn = read_gunicorn_settings(request.root, is_needed=workers is None or threads is None)
    app = add_server_options(request.entry.app, gunicorn, workers, threads)
    request = replace(request, entry=request.entry.model_copy(update={"app": app}))
    report = save_project(request)

    source = None
    if app.workers is not None:
        source = GUNICORN_FILE if workers is None else "--workers"
    spec = read_spec(request.destination)
    assert spec is not None
    line = describe_workers(spec, source, is_wsgi=report.is_wsgi, state=report.state)
    return replace(report, workers=line, warnings=[*report.warnings, *gunicorn.warnings])


def _find_entry(
    predict: Any, app: Any, options: AppOptions | None, project: str | os.PathLike[str] | None
) -> tuple[Path, Entry]:
    """Return the folder of a project, and its function or its web app."""
    root = Path(project or ".").expanduser().resolve()
    target = predict if app is None else app
    if isinstance(target, str):
        return root, parse_target(target, root, options)
    source = find_source(app)
    if source is None:
        raise SaveError('app: no importable module holds this object; put it into a file, and pass app="app:app"')
    return source[0], source[1].model_copy(update={"app": options})


def _read_records(data: Any, *, is_batched: bool) -> Any:
    """Return the records in a file or a folder, and any other `data` as it is."""
    if not isinstance(data, str | os.PathLike):
        return data
    files = read_data(Path(data).expanduser(), is_batched=is_batched)
    return describe_file_records(files.paths)[0] if files.records is None else files.records


def _save_objects(destination: Path, arguments: Arguments, options: Options, predict: Any, data: Any) -> SaveReport:
    """Pickle the live objects, unless `predict` comes from a project and needs more than a pickle holds."""
    source = None if predict is None else find_source(predict)
    obstacle = None if source is None else _find_pickling_obstacle(arguments)
    notes = []
    if source is not None and obstacle is not None:
        root, entry = source
        ledger = arguments.ledger
        with preserve_changing_state(arguments.definition, ledger):
            live = run_reference(arguments.definition, arguments.sample, Progress(), ledger)
        survey = None
        try:
            request = make_request(destination, root, entry, data, options)
            if ledger.has_outside_effects:
                arguments = replace(arguments, reference=live)
                request = _reserve_surveyed_rows(request, arguments, live)
            survey = run_survey(request, live)
            report = save_surveyed_project(request, survey)
        except EnsembleError as error:
            if survey is not None and survey.ledger.has_outside_effects:  # no record has a run left
                raise
            notes.append(f"{entry} cannot be saved from its source instead: {str(error).splitlines()[0]}")
        else:
            return replace(
                report,
                project=[
                    f"saved {entry} from its source in {root}, with the models that it calls, because {obstacle}",
                    *report.project,
                ],
            )
    if options.exclude:
        notes.append("`exclude` has no effect, because live objects are stored without any files")
    try:
        report = save_arguments(
            destination, arguments, options.manifest, verify=options.verify, explain=options.explain
        )
    except SaveError as error:
        error.args = ("; ".join([str(error), *notes]),)
        raise
    return replace(report, warnings=[*report.warnings, *notes])


def _choose_last_function(combine: Any, postprocess: Any, predict: Any, *, has_rule: bool) -> Any:
    """Return the function that computes the results, or None."""
    if predict is not None:
        if has_rule or combine is not None or postprocess is not None:
            raise SaveError("`predict` is the whole ensemble; remove `combine`, `postprocess`, `rule` and `weights`")
        takes_record = not callable(predict) or accepts_arguments(predict, 1)
        suggestion = None if takes_record else suggest_app(predict, list_user_modules())
        if suggestion is not None:
            raise SaveError(suggestion)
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


def _find_pickling_obstacle(arguments: Arguments) -> str | None:
    """Return why a pickle cannot hold all that the function needs, or None.

    The copy's caches are empty, so it also opens the files that the live function has read earlier.
    """
    definition = arguments.definition
    assert definition.combine is not None
    captures = Captures(arguments.included)
    with silence_output():
        try:
            program = ProgramCopy(
                definition.combine, definition.models, widens_halves=False, captures=captures, keeps_gpu=may_use_gpu()
            )
        except Exception as error:  # loading runs the methods of the user's objects
            return str(error).removeprefix("function 'predict': ").partition("; ")[0]
        if credentials := captures.list_credentials():
            return f"its pickle would hold {format_names(credentials)}"
        try:
            with record_opened_files(captures.files):
                for row in range(min(_TRIED_RECORDS, len(arguments.sample.records))):
                    run_watched(definition, program.call, arguments.sample.take([row]), arguments.ledger)
                    if arguments.ledger.has_side_effects:
                        break
        except SaveError as error:
            return f"from its pickle, {error}"
    files = captures.list_files(arguments.sample.records)
    return f"it opens {format_names(Path(file).name for file in files)}" if files else None


def _reserve_surveyed_rows(request: Request, arguments: Arguments, live: ReferenceResults) -> Request:
    """Divide the last runs of a function with side effects between the survey and the step after it.

    Raises:
        SaveError: Too few records are left.
    """
    ledger = arguments.ledger
    rows = ledger.select_rows(arguments.sample, range(len(live.results)), at_least=2)[1::2]
    surveyed = replace(request, ledger=deepcopy(ledger), surveyed_rows=rows)
    ledger.count_run(arguments.sample.take(rows))  # the survey's own count is lost if it fails
    return surveyed
