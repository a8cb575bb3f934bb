"""Finds the processes, threads and time limits that a web app has had, and describes the choice.

The options of `save` come first, and then the project's `gunicorn.conf.py`. That file is a program, so it runs in a
process of its own.
"""

from __future__ import annotations

import os
import runpy
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from ensemble_runtime.config.serving import MAX_DURATION_MS, MAX_TIMEOUT_MS, MAX_TRANSFORM_WORKERS
from ensemble_runtime.config.transforms.apps import count_app_workers
from ensemble_runtime.config.transforms.functions import AUTO_WORKERS, MAX_APP_THREADS, AppOptions
from ensemble_runtime.config.transforms.spec import Transformable, find_app_options
from ensemble_runtime.models.backends.checks import summarize_error
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.project.processes import run_step

GUNICORN_FILE = "gunicorn.conf.py"
_NUMBERS = ("workers", "threads", "timeout", "graceful_timeout")
_STARTUP_HOOKS = ("on_starting", "when_ready", "pre_fork", "post_fork", "post_worker_init")
_GREENLET_WORKERS = ("gevent", "eventlet")
_LIMITS = {
    "workers": f"an integer from 1 to {MAX_TRANSFORM_WORKERS}, or auto",
    "threads": f"an integer from 1 to {MAX_APP_THREADS}",
}


@dataclass(frozen=True)
class GunicornSettings:
    """The part of a `gunicorn.conf.py` that concerns a saved app."""

    options: Mapping[str, float]
    """By the field of `AppOptions`."""
    warnings: tuple[str, ...] = ()


def read_gunicorn_settings(root: Path, *, is_needed: bool) -> GunicornSettings:
    """Return the settings of a project. `is_needed` is false if the options of `save` set workers and threads.

    Raises:
        SaveError: The file fails, and is needed.
    """
    if not (root / GUNICORN_FILE).is_file():
        return GunicornSettings({})
    try:
        return run_step(_run_gunicorn_file, root)
    except SaveError as error:
        if is_needed:
            raise SaveError(f"{error}; correct it, or pass both --workers and --threads") from None
        return GunicornSettings({}, (f"{error}; its time limits are not applied",))


def _run_gunicorn_file(root: Path) -> GunicornSettings:
    os.chdir(root)
    sys.path.insert(0, str(root))
    sys.dont_write_bytecode = True
    try:
        variables = runpy.run_path(GUNICORN_FILE, run_name="__config__")
        numbers = {name: int(variables[name]) for name in _NUMBERS if name in variables}
    except (Exception, SystemExit) as error:  # the user's code may raise anything
        raise SaveError(f"{GUNICORN_FILE} has raised {summarize_error(error)}") from None
    return GunicornSettings(_convert_numbers(numbers), _list_ignored_settings(variables))


def _convert_numbers(numbers: Mapping[str, int]) -> dict[str, float]:
    options: dict[str, float] = {name: numbers[name] for name in ("workers", "threads") if name in numbers}
    if "timeout" in numbers:  # 0 disables it
        options["timeout_ms"] = min(1000 * numbers["timeout"] or MAX_TIMEOUT_MS, MAX_TIMEOUT_MS)
    if "graceful_timeout" in numbers:
        options["drain_ms"] = min(1000 * numbers["graceful_timeout"], MAX_DURATION_MS)
    return options


def _list_ignored_settings(variables: Mapping[str, Any]) -> tuple[str, ...]:
    warnings = []
    hooks = [name for name in _STARTUP_HOOKS if name in variables]
    if hooks:
        warnings.append(f"{GUNICORN_FILE}: {', '.join(hooks)} will not run; move what the app needs into its import")
    worker_class = str(variables.get("worker_class"))
    if any(name in worker_class for name in _GREENLET_WORKERS):
        warnings.append(f"{GUNICORN_FILE}: a worker has threads instead of greenlets; set their number with --threads")
    return tuple(warnings)


def add_server_options(
    app: AppOptions, gunicorn: GunicornSettings, workers: int | str | None, threads: int | None
) -> AppOptions:
    """Return the options of an app with the settings of its server.

    Raises:
        SaveError: One is out of range.
    """
    arguments = {"workers": _parse_workers(workers), "threads": threads}
    given = {name: value for name, value in arguments.items() if value is not None}
    try:
        return AppOptions.model_validate({**app.model_dump(), **gunicorn.options, **given})
    except ValidationError as error:
        detail = error.errors()[0]
        name = str(detail["loc"][0])
        source = f"--{name}" if name in given else f"{GUNICORN_FILE}: {name.replace('_ms', '')}"
        raise SaveError(f"{source}: got {detail['input']}, expected {_LIMITS.get(name, 'no negative time')}") from None


def _parse_workers(workers: int | str | None) -> int | str | None:
    if not isinstance(workers, str):
        return workers
    if workers.lower() == AUTO_WORKERS.lower():
        return AUTO_WORKERS
    return int(workers) if workers.isdecimal() else workers


def describe_workers(ensemble: Transformable, source: str | None, *, is_wsgi: bool, state: str | None) -> str:
    """Return the report's line on an app's processes.

    Args:
        source: The option or the file that has set their number, if one has.
        state: The state that `save` has seen the app keep, if it has.
    """
    app = find_app_options(ensemble)
    assert app is not None
    threads = app.threads or 1
    kind = f"{threads} thread{'s' * (threads > 1)}" if is_wsgi else "an event loop"
    workers = count_app_workers(ensemble)
    if workers is None and state is not None:
        return f"a replica has one worker with {kind}, because {state}; for more, pass --workers N"
    if workers is None:
        return f"the plan chooses the number of workers, each with {kind}, so no route may keep state in memory"

    if ensemble.serving.transform_workers is not None:
        source = "`serving.transformWorkers`"
    origin = "as gunicorn and uvicorn have by default" if source is None else f"from {source}"
    choice = f"a replica has {workers} worker{'s' * (workers > 1)} with {kind}, {origin}"
    if state is not None:
        return f"{choice}; each worker has its own memory, and {state}"
    return f"{choice}; if no route keeps state between requests, `--workers auto` would {_describe_gain(workers)}"


def _describe_gain(workers: int) -> str:
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    if cores <= workers:
        return f"gain only on more than {workers} core{'s' * (workers > 1)}, or by filling the batches of a GPU"
    return f"use the {cores} cores of this machine, for up to {cores / workers:.2g} times the rate"
