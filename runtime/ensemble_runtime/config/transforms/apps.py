"""Gives a saved web app the processes and the time limits that gunicorn or uvicorn gave it. Pure.

An app may keep state on any route, so only the user can allow a second process. The API server fills in the defaults of
`serving.timeoutMs` and `serving.drainMs`, so a field that has its default value counts as unset.
"""

from __future__ import annotations

from ensemble_runtime.config.serving import DEFAULT_DRAIN_MS, DEFAULT_TIMEOUT_MS, MAX_DURATION_MS, Serving
from ensemble_runtime.config.transforms.functions import AUTO_WORKERS, AppOptions
from ensemble_runtime.config.transforms.spec import Transformable, find_app_options

_GRACEFUL_TIMEOUT_MS = 30_000
"""The default of gunicorn, and of a pod's grace period."""


def count_app_workers(ensemble: Transformable) -> int | None:
    """Return the exact number of a web app's processes. Return None if it is no app, or if the plan chooses."""
    app = find_app_options(ensemble)
    if app is None or app.workers == AUTO_WORKERS:
        return None
    return ensemble.serving.transform_workers or int(app.workers or 1)


def resolve_serving(ensemble: Transformable) -> Serving:
    """Return the serving settings with those of a web app filled in, in a form that earlier runtimes accept too."""
    serving = ensemble.serving
    app = find_app_options(ensemble)
    if app is None:
        return serving
    changes: dict[str, float] = {}
    if serving.drain_ms == DEFAULT_DRAIN_MS:
        changes["drain_ms"] = _GRACEFUL_TIMEOUT_MS if app.drain_ms is None else app.drain_ms
    workers = count_app_workers(ensemble)
    if workers is not None:
        changes["transform_workers"] = workers
        if serving.gateway_count > workers:  # each gateway needs a worker
            changes["gateways"] = workers
    return serving.model_copy(update=changes)


def get_graceful_seconds(ensemble: Transformable) -> float:
    """Return for how long after the start of a stop a web app may work in the background, or 0 if it is no app."""
    return 0.0 if find_app_options(ensemble) is None else ensemble.serving.drain_ms / 1000


def choose_app_timeout(serving: Serving, app: AppOptions, *, is_sync: bool) -> float:
    """Return the seconds for which a request may make no progress.

    Args:
        is_sync: Whether it holds a whole process, as in gunicorn's sync worker. Its threaded worker and uvicorn have
            no limit, so any other request gets one that only frees a worker that hangs.
    """
    if serving.timeout_ms != DEFAULT_TIMEOUT_MS:
        return serving.timeout_ms / 1000
    milliseconds = (app.timeout_ms or DEFAULT_TIMEOUT_MS) if is_sync else MAX_DURATION_MS
    return milliseconds / 1000
