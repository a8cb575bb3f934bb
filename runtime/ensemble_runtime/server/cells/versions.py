"""Loads new models beside those that a prediction process serves, and unloads the ones that no version uses."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial

from ensemble_runtime.config import Engines, Member
from ensemble_runtime.config.capacity.batch_sizes import Tuning
from ensemble_runtime.config.rollouts.updates import RestartRequiredError
from ensemble_runtime.config.verification import VerificationState
from ensemble_runtime.data.storage.cache import FetchedModel
from ensemble_runtime.errors import EnsembleError, VerificationError
from ensemble_runtime.models.backends.checks import classify_error, summarize_error
from ensemble_runtime.models.combine.partial_sums import fused_sum_terms
from ensemble_runtime.models.devices.resources import trim_heap
from ensemble_runtime.models.engines.batch_adapter import Rows
from ensemble_runtime.models.engines.call_cost import CallCost
from ensemble_runtime.models.engines.cuda.executor import release_device_memory
from ensemble_runtime.models.engines.tuning_cache import CACHE_BYTES, TuningCache
from ensemble_runtime.server.cells.instances import (
    CellModel,
    ModelInstance,
    NonFiniteRows,
    SyncInstance,
    list_members,
)
from ensemble_runtime.server.cells.runner import CellRunner
from ensemble_runtime.server.cells.self_check import CellCheck
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.doorbells import Doorbell, ring
from ensemble_runtime.server.shm.rings import SharedText
from ensemble_runtime.server.shm.versions import NEEDS_RESTART, LiveVersion, Versions

logger = logging.getLogger(__name__)

LoadCells = Callable[[Arena, Sequence[int], Mapping[str, FetchedModel]], ModelInstance]
"""Loads and warms up the models of some cells, given the arena of their version."""
_Load = tuple[LiveVersion, list[int], Arena]
_ORIGIN = "origin"
"""The entry of a tuning cache that names the model to which its decisions apply."""
_CHEAP_ROW_SECONDS = 1e-3
_BACKGROUND_NICENESS = 10
_GIL_SWITCH_SECONDS = 2e-4
"""A pipeline releases the GIL dozens of times in one call, and may wait this long to get it back each time."""


def find_origin(arena: Arena, version: LiveVersion, cell: int) -> int:
    """Return the number of the version that introduced the model that a cell runs in `version`."""
    return max((version.origins[member] for member in list_members(arena, cell)), default=0)


def claim_tuning_caches(arena: Arena, version: LiveVersion, cell: int, source: Arena | None = None) -> None:
    """Replace a cell's decisions if they are about another model: with those in `source`, or else with none."""
    origin = find_origin(arena, version, cell)
    for each in arena.geometry.computed[cell]:
        if (arena.tuning_caches[each][_ORIGIN] or 0) != origin:
            cache = source.tuning_caches[each] if source else TuningCache()
            cache.move_to(arena.tuning_caches[each])
            cache[_ORIGIN] = origin


class VersionLoader:
    """Gives the runners of one process a model for each live version. Only the loading itself runs in a thread."""

    def __init__(
        self,
        arena: Arena,
        first: LiveVersion,
        runners: Sequence[CellRunner],
        instance: ModelInstance,
        load: LoadCells,
        doorbell: Doorbell,
    ) -> None:
        """`instance` holds the models of the version `first`. Other versions with clients are loaded at once."""
        self._arena, self._runners, self._instance = arena, runners, instance
        self._load, self._doorbell = load, doorbell
        self._cells = [runner.cell for runner in runners]
        self._process = arena.geometry.hosts[self._cells[0]]
        self._loaded = {(cell, find_origin(arena, first, cell)): (cell, arena) for cell in self._cells}
        """The key in the instance and the arena with the tuning cache of each model, by cell and origin."""
        self._thread = ThreadPoolExecutor(1, "load")
        self._background_thread = ThreadPoolExecutor(1, "tune", initializer=_yield_to_requests)
        self._running: tuple[_Load, Future[ModelInstance]] | None = None
        self._failed: set[int] = set()
        self._rechecks: dict[int, Iterator[bool]] = {}
        """By version, the remaining steps of the check of the models that it keeps."""
        self._states: dict[int, dict[int, VerificationState]] = {}
        """By version and cell, the results of that check, which are reported once the version serves."""
        for version in arena.versions.read().live.values():
            if version.has_served and self._start(version):
                self._finish()
        for runner in runners:
            runner.on_new_versions = self.refresh
        self.refresh()

    def refresh(self) -> None:
        """Catch up with the published versions and with the loading thread."""
        versions = self._arena.versions.read()
        for runner in self._runners:
            runner.sequence = versions.sequence  # first, because the thread resets it when it finishes
        if has_finished := self._running is not None and self._running[1].done():
            self._finish()
        for runner in self._runners:
            runner.set_models(self._bind(runner.cell, versions), versions)
        if self._unload(versions) or (has_finished and self._failed):  # a failed load leaves garbage too
            release_device_memory()
            trim_heap()
        for cell in self._cells:
            _, source = self._loaded[cell, find_origin(self._arena, versions.current, cell)]
            claim_tuning_caches(self._arena, versions.current, cell, source)
        for runner in self._runners:
            runner.apply_call_cost()
        self._settle_rechecks(versions)
        pending = versions.pending
        if pending is None or pending.number in self._failed:
            return
        if not self._find_missing(pending):
            self._advance_recheck(versions.current, pending)
        elif self._running is None:
            self._start(pending)

    def _settle_rechecks(self, versions: Versions) -> None:
        """Report the results of the version that now serves, and forget the checks of versions that are gone."""
        for cell, state in self._states.pop(versions.current.number, {}).items():
            self._arena.tuning_caches[cell].set_verification(state)
        self._rechecks = {number: steps for number, steps in self._rechecks.items() if number in versions.live}
        self._states = {number: states for number, states in self._states.items() if number in versions.live}

    def _advance_recheck(self, current: LiveVersion, pending: LiveVersion) -> None:
        """Run one batch of the pending version's samples, and acknowledge the version after the last one.

        The models are not thread-safe, so this runs between the batches of requests.
        """
        steps = self._rechecks.setdefault(pending.number, self._recheck_kept_models(current, pending))
        try:
            has_more_steps = next(steps, False)
        except EnsembleError as error:
            self._publish_failure(pending, error)
            return
        if has_more_steps:
            self._notify(None)
        else:
            self._arena.versions.loaded[self._process] = pending.number

    def _recheck_kept_models(self, current: LiveVersion, pending: LiveVersion) -> Iterator[bool]:
        """Check the models that both versions use against new samples; the others were checked when they loaded.

        Raises:
            RestartRequiredError: A model with engines differs. Only loading it again falls back to the reference.
            VerificationError: A reference model differs.
        """
        if pending.config.verification in (None, current.config.verification):
            return
        for cell in self._cells:
            origin = find_origin(self._arena, pending, cell)
            if origin == pending.number:
                continue
            key, _ = self._loaded[cell, origin]
            check = CellCheck(self._arena.at(pending), cell, pending.models)
            for _ in check.run_in_steps(partial(self._instance.predict, key, pending.config.inputs)):
                yield True
            if check.mismatch is not None:
                caches = [self._arena.tuning_caches[each] for each in self._arena.geometry.computed[cell]]
                if any(cache.list_selected() for cache in caches):
                    raise RestartRequiredError(f"{check.mismatch}; a restart falls back to its reference model")
                raise VerificationError(check.mismatch)
            self._states.setdefault(pending.number, {}).update(check.states)

    def _publish_failure(self, version: LiveVersion, error: EnsembleError) -> None:
        self._failed.add(version.number)
        code = NEEDS_RESTART if isinstance(error, RestartRequiredError) else error.exit_code
        self._arena.versions.errors[self._process].set(f"{version.number} {code} {error}")

    def _find_missing(self, version: LiveVersion) -> list[int]:
        return [cell for cell in self._cells if (cell, find_origin(self._arena, version, cell)) not in self._loaded]

    def _start(self, version: LiveVersion) -> bool:
        """Start loading the missing models of a version; return whether there are any."""
        if not (cells := self._find_missing(version)):
            return False
        # The cells keep serving, so the load must not touch their state, their decisions or their preprocessed batch.
        view = self._arena.at(version)
        view.config = view.config.model_copy(update={"members": tuple(map(_without_graphs, view.config.members))})
        view.state = memoryview(bytearray(view.state)).cast("Q")
        view.tuning_caches = [TuningCache(SharedText(memoryview(bytearray(CACHE_BYTES)))) for _ in view.tuning_caches]
        view.prepared = {cell: cache.clone() for cell, cache in view.prepared.items()}
        thread = self._background_thread if self._can_yield(version, cells) else self._thread
        future = thread.submit(self._load, view, cells, version.models)
        self._running = (version, cells, view), future
        future.add_done_callback(self._notify)
        return True

    def _can_yield(self, version: LiveVersion, cells: Sequence[int]) -> bool:
        """Return whether a load is the postponed autotuning of cheap rows, for which no update and no batch job waits.

        Slower rows leave a loaded cell no idle time, so its engines would come minutes later.
        """
        is_update = version.id != self._arena.versions.read().current.id
        if is_update or self._arena.tuning is Tuning.ON_DEMAND:
            return False
        for cell in cells:
            cache = self._arena.tuning_caches[cell]
            if not cache.is_postponed() or CallCost.read(cache).row_seconds > _CHEAP_ROW_SECONDS:
                return False
        return True

    def _notify(self, _: object) -> None:
        for runner in self._runners:
            runner.sequence = -1
        ring(self._doorbell)

    def _finish(self) -> None:
        """Wait for the loading thread, and take over its models or publish its error."""
        assert self._running is not None
        ((version, cells, view), future), self._running = self._running, None
        if (error := future.exception()) is not None:
            if not isinstance(error, EnsembleError):
                cause = error if isinstance(error, Exception) else RuntimeError(repr(error))
                error = classify_error(cause, f"cannot load the new model: {summarize_error(cause)}")
            self._publish_failure(version, error)
            return
        offset = (version.number + 1) * self._arena.geometry.cells
        self._instance.merge(future.result(), offset)
        self._loaded |= {(cell, find_origin(view, version, cell)): (cell + offset, view) for cell in cells}

    def _unload(self, versions: Versions) -> bool:
        """Drop the models that no version uses, and return whether there were any."""
        used = {(cell, find_origin(self._arena, each, cell)) for each in versions.live.values() for cell in self._cells}
        if unused := self._loaded.keys() - used:
            for model in unused:
                self._instance.remove(self._loaded.pop(model)[0])
            logger.info("unloaded unused models", extra={"count": len(unused)})
        return bool(unused)

    def _bind(self, cell: int, versions: Versions) -> dict[int, CellModel]:
        """Return a cell's model for each version that it has loaded. Versions that compute alike share one object."""
        distinct: dict[object, CellModel] = {}
        models = {}
        for number, version in versions.live.items():
            if (loaded := self._loaded.get((cell, find_origin(self._arena, version, cell)))) is None:
                continue
            key, view = loaded
            model, adapter, terms = (
                CellModel.of(view, cell, self._instance, key),
                self._instance.adapters.get(key),
                None,
            )
            if adapter is not None and adapter.sums is not None:
                terms = tuple(fused_sum_terms(version.config, list_members(self._arena, cell)))
                if terms != tuple(adapter.sums.terms):
                    reweighted = replace(adapter, sums=replace(adapter.sums, terms=terms))
                    if isinstance(self._instance, SyncInstance):
                        model = model._replace(compute=reweighted.compute)
                    else:
                        model = _sum_after(model, reweighted.add_up)
            models[number] = distinct.setdefault((key, terms), model)
        return models


def _yield_to_requests() -> None:
    """Leave this thread only the CPU time that requests do not need, or else a tenth of its core."""
    with suppress(OSError):  # a sandbox may forbid it
        os.nice(_BACKGROUND_NICENESS)  # Linux applies it to the calling thread
    sys.setswitchinterval(_GIL_SWITCH_SECONDS)


def _sum_after(model: CellModel, add_up: Callable[[Rows], None]) -> CellModel:
    """Sum a fused group's members on the host, because the device's sum has the weights that it was built with."""

    def compute(rows: Rows, *, individually: bool = True) -> NonFiniteRows:
        non_finite = model.compute(rows)
        add_up(rows)
        return non_finite

    return model._replace(compute=compute, add_up=add_up)


def _without_graphs(member: Member) -> Member:
    """Disable CUDA graphs, which cannot be captured while other threads use the device."""
    engines = member.engines or Engines()
    disabled = engines.model_copy(update={"disable": (*(engines.disable or ()), "*.cuda-graph")})
    return member.model_copy(update={"engines": disabled})
