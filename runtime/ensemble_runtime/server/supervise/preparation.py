"""Prepares a version in a child process, because the supervisor must not block, start threads or run a user's code.

The child fetches the new files. With new samples, it also checks the steps that no process loads again: the rule, and
unchanged transforms. New transform workers and the cells check themselves.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from ensemble_runtime.checks.samples import MAX_BYTES, MAX_FILE_BYTES, read_samples
from ensemble_runtime.config import ModelSource, RuntimeConfig
from ensemble_runtime.config.capacity.sharding import expand_config
from ensemble_runtime.config.explanation import BACKGROUND_KEY
from ensemble_runtime.config.rollouts.updates import RestartRequiredError, has_new_transform_files, list_version_files
from ensemble_runtime.config.transforms.spec import has_side_effects
from ensemble_runtime.config.verification import SAMPLES_KEY, Verification
from ensemble_runtime.data.storage.cache import FetchedModel, fetch, fetch_member, is_available_locally, with_lease
from ensemble_runtime.errors import EnsembleError, ModelUnavailableError
from ensemble_runtime.models.devices.binding import hide_gpus
from ensemble_runtime.models.devices.threads import limit_threads
from ensemble_runtime.server.combiner import OutputAccumulators, check_stored_outputs
from ensemble_runtime.server.explanations.background import read_background
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.versions import NEEDS_RESTART
from ensemble_runtime.server.supervise.download_sidecar import prefetch
from ensemble_runtime.server.supervise.processes import error_from_exit_code
from ensemble_runtime.server.supervise.training_versions import add_file_versions
from ensemble_runtime.util.processes.child_process import ChildCrashError, ForkedChild, limit_time, wait_for_children


def fetch_samples(verification: Verification, cache: Path) -> FetchedModel:
    """Fetch a samples file, and check that it can be read.

    Raises:
        EnsembleError: It is unavailable, has another digest, or is not a samples file.
    """
    try:
        file = fetch(verification.source, cache, max_bytes=MAX_FILE_BYTES)
    except EnsembleError as error:
        raise type(error)(f"verification: {str(error).removeprefix('model ')}") from error
    read_samples(file.path, max_requests=0)
    return file


def fetch_background(source: ModelSource, config: RuntimeConfig, cache: Path) -> FetchedModel:
    """Fetch the background of explanations and check it, because a gateway that cannot read it would only restart."""
    file = fetch(source, cache, max_bytes=2 * MAX_BYTES)
    read_background(file.path, config.request_signature.inputs)
    return file


def list_new_files(
    running: RuntimeConfig, desired: RuntimeConfig, fetched: Mapping[str, FetchedModel]
) -> dict[str, ModelSource]:
    """Return the files of a version that are new or have moved. `fetched` has those of the running version."""
    unused = {member.name for member in desired.members if member.name not in fetched}  # simulated, or on a shard
    if len(unused) == len(desired.members):
        unused.add(SAMPLES_KEY)
    before = list_version_files(running)
    sources = {}
    for key, source in list_version_files(desired).items():
        if key not in unused and source != before.get(key):
            sources[key] = source
    return sources


def rebuild_error(code: int, message: str) -> EnsembleError:
    """Return the error that another process has reported."""
    return RestartRequiredError(message) if code == NEEDS_RESTART else error_from_exit_code(code, message)


class Preparation:
    """The child process that prepares one version."""

    def __init__(
        self,
        arena: Arena,
        config: RuntimeConfig,
        sources: Mapping[str, ModelSource],
        cache: Path,
        close_sockets: Callable[[], None],
    ) -> None:
        """`sources` is the result of `list_new_files` for `config`."""

        def prepare(_: object) -> dict[str, FetchedModel] | tuple[int, str]:
            # Both signals may reach the whole process group; the supervisor decides.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            close_sockets()
            # An error travels as its code, because the supervisor must not import the modules that define some classes.
            try:
                models = {key: _fetch_file(key, source, config, cache) for key, source in sources.items()}
                if SAMPLES_KEY in models:
                    _check_kept_steps(arena, config, models)
            except RestartRequiredError as error:
                return NEEDS_RESTART, str(error)
            except EnsembleError as error:
                return error.exit_code, str(error)
            return {name: model.without_lease() for name, model in models.items()}

        self.uncached = []
        for key, source in sources.items():
            if source.uri.startswith("file://") or not is_available_locally(source, cache):
                self.uncached.append(key)
        self._child = ForkedChild(prepare)

    def poll(self) -> dict[str, FetchedModel] | None:
        """Return the new files, or None while the child runs.

        Raises:
            EnsembleError: A file is unavailable or has another digest, or a step differs from the samples.
        """
        if not wait_for_children([self._child], 0):
            return None
        with self._child:  # until it has exited, it holds the leases that it inherited
            try:
                result = self._child.receive()
            except ChildCrashError:  # the supervisor has usually reaped it, so the cause is unknown
                message = "the process that downloads and checks the files has died, or exceeded startupTimeoutMs"
                raise ModelUnavailableError(message) from None
        if isinstance(result, tuple):
            raise rebuild_error(*result)
        return {name: with_lease(model) for name, model in result.items()}

    def cancel(self) -> None:
        """End the child, if it still runs."""
        self._child.kill()


def _fetch_file(key: str, source: ModelSource, config: RuntimeConfig, cache: Path) -> FetchedModel:
    members = {member.name: member for member in config.members}
    with prefetch(key, source, cache):
        if key in members:
            return add_file_versions(fetch_member(members[key], cache))
        if key == SAMPLES_KEY and config.verification is not None:
            return fetch_samples(config.verification, cache)
        if key == BACKGROUND_KEY:
            return fetch_background(source, config, cache)
        return fetch(source, cache)


def _check_kept_steps(arena: Arena, config: RuntimeConfig, new_files: Mapping[str, FetchedModel]) -> None:
    limit_time(config.serving.startup_timeout_ms / 1000)
    hide_gpus()
    limit_threads(1)
    current = arena.versions.read().current
    files = {**current.models, **new_files}
    view = arena.at(replace(current, config=expand_config(config)))
    check_stored_outputs(view, OutputAccumulators(view, files), files)
    keeps_transforms = config.transforms and not has_new_transform_files(current.config, config)
    if keeps_transforms and not has_side_effects(config):
        from ensemble_runtime.programs.transforms.registry import load_chain  # imported on demand
        from ensemble_runtime.programs.verification.transforms import check_transforms

        check_transforms(load_chain(config, files), config, files)
