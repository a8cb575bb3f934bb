"""Switches a gateway to the version that the supervisor has made current."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

from ensemble_runtime.config.explanation import BACKGROUND_KEY
from ensemble_runtime.config.rollouts.updates import UpdateState, explain_unavailable_analysis
from ensemble_runtime.server.dispatch.batching import Batcher
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import Lease, Pipeline
from ensemble_runtime.server.dispatch.stacking import add_stacking
from ensemble_runtime.server.explanations.background import read_background
from ensemble_runtime.server.explanations.permutations import Background
from ensemble_runtime.server.gateway.explain.explainer import Explainer
from ensemble_runtime.server.gateway.service import InferenceService
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.gateway_tables import SharedCounters
from ensemble_runtime.server.shm.versions import LiveVersion, Versions
from ensemble_runtime.server.supervise.training_versions import (
    list_mismatches,
    list_model_sources,
)

if TYPE_CHECKING:
    from ensemble_runtime.server.dispatch.transforms.pipeline import TransformDispatcher
    from ensemble_runtime.server.gateway.analysis import Mirror

_POLL_SECONDS = 0.1


def _can_mirror(versions: Versions) -> bool:
    """A mirror runs each record again on both versions. Without one, an analysis never passes."""
    assert versions.candidate is not None
    return explain_unavailable_analysis(versions.current.config, versions.candidate.config) is None


class VersionWatcher:
    """Follows the published versions, and acknowledges when the gateway has no request of a retired one."""

    def __init__(
        self, arena: Arena, batcher: Batcher, gateway: int, dispatcher: TransformDispatcher | None = None
    ) -> None:
        self._arena = arena
        self._dispatcher = dispatcher
        self._batcher = batcher
        self._gateway = gateway
        self._sequence = arena.versions.sequence
        self._versions = arena.versions.read()
        self._mirror: Mirror | None = None
        self._explainers: list[Explainer] = []
        """That of the current background is last. The others may have open requests."""
        arena.analysis.stop_timers(gateway)  # a gateway that died may have left its mirrored requests
        self.pipeline = self._create_pipeline(self._versions, is_first=True)
        """The pipeline of the current version."""

    def attach(self, service: InferenceService) -> None:
        """Keep a service on the current version, if the runtime watches an update file."""
        self._service = service
        service.list_version_mismatches = self._list_version_mismatches
        self._start_explainer(self._versions.current)
        if self._dispatcher is not None:
            self._dispatcher.on_capacity = service.queue.admit
            self._dispatcher.before_submit = self._sample_inputs
        if self._versions.state is not None:
            service.use_pipeline(self.pipeline, self._versions.current.id)
            service.refresh_version, service.read_update_state = self.refresh, self.read_state
            self._switch(self._versions)
            self._poll()

    def refresh(self) -> None:
        """Catch up. This precedes every submission, so no request gets a version after its successor is reported."""
        if self._sequence[0] != self._versions.sequence:
            self._switch(self._arena.versions.read())

    def get_current_version(self) -> LiveVersion:
        """Return the version to which `pipeline` belongs."""
        return self._versions.current

    def read_state(self) -> UpdateState | None:
        """Return the state of in-place updates, with the sums of a running analysis."""
        self.refresh()
        state, key = self._versions.state, self._versions.analysis_key
        if not (state and key):
            return state
        sums = self._arena.analysis.read(key) if self._mirror is None else self._mirror.read_sums()
        return state.model_copy(update={"analysis": sums})

    def _list_version_mismatches(self) -> list[str]:
        current = self._versions.current
        return list_mismatches(list_model_sources(current.config), current.models)

    def _switch(self, versions: Versions) -> None:
        if versions.current.number != self._versions.current.number:
            self.pipeline = self._create_pipeline(versions, is_first=False)
            self._service.use_pipeline(self.pipeline, versions.current.id)
        has_new_background = versions.current.config.explanation != self._versions.current.config.explanation
        self._versions = versions
        key = versions.analysis_key if versions.candidate else ""
        if self._mirror is not None and self._mirror.key != key:
            self._mirror.stop()
            self._mirror = None
        if self._mirror is None and key and _can_mirror(versions):
            self._mirror = self._create_mirror(versions)
        if has_new_background:
            self._start_explainer(versions.current)

    def _create_mirror(self, versions: Versions) -> Mirror:
        from ensemble_runtime.server.gateway.analysis import RowMirror  # imported on demand
        from ensemble_runtime.server.gateway.items.analysis import ItemMirror, needs_whole_requests

        if self._dispatcher is not None and needs_whole_requests(versions):
            return ItemMirror(self._service, self._arena, self._batcher, versions, self._gateway, self._dispatcher)
        return RowMirror(self._service, self._arena, self._batcher, versions, self._gateway)

    def _start_explainer(self, version: LiveVersion) -> None:
        if version.config.explanation is None:
            return
        specs = version.config.request_signature.inputs
        background = Background(specs, read_background(version.models[BACKGROUND_KEY].path, specs))
        self._explainers.append(Explainer(self._service, background))
        self._service.explainer = self._explainers[-1]

    def _sample_inputs(self, rows: RowLease) -> None:
        if self._service.sample_inputs is not None:
            self._service.sample_inputs(rows)

    def _create_pipeline(self, versions: Versions, *, is_first: bool) -> Pipeline[Lease]:
        rows = self._create_row_pipeline(versions, is_first=is_first)
        pipeline = rows if self._dispatcher is None else self._dispatcher.wrap(rows, versions.current.worker_set)
        # The gateway passes back only the leases that it received, and all versions have the same type of lease.
        return cast("Pipeline[Lease]", pipeline)

    def _create_row_pipeline(self, versions: Versions, *, is_first: bool) -> Pipeline[RowLease]:
        self._batcher.current = pipeline = self._batcher.at(versions.current)
        if pipeline.config.combination.cascade is None:
            return add_stacking(pipeline)
        from ensemble_runtime.server.dispatch.cascade.pipeline import CascadePipeline  # imported on demand

        counts = SharedCounters(self._arena.gateway_tables.cascade, self._gateway)
        cascade = CascadePipeline(pipeline, asyncio.get_running_loop(), counts=counts)
        if not is_first:
            cascade.reset_widening()
        return cascade

    def _poll(self) -> None:
        asyncio.get_running_loop().call_later(_POLL_SECONDS, self._poll)
        self.refresh()
        versions = self._versions
        if not versions.retired or self._has_earlier_requests():
            return
        del self._explainers[:-1]
        if self._batcher.drop_versions({version.number for version in versions.retired}):
            self._arena.versions.drained[self._gateway] = versions.sequence

    def _has_earlier_requests(self) -> bool:
        """Return whether a request may still submit rows to a retired version, although it holds none now."""
        if any(explainer.has_earlier_requests(self.pipeline) for explainer in self._explainers):
            return True
        return self._dispatcher is not None and self._dispatcher.has_earlier_requests()
