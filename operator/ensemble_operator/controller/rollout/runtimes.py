"""Selects the runtime images of an ensemble's pods. No I/O.

All pods of a pod revision have one runtime, which they and their ControllerRevision record. The runtime enters no hash,
so a new default replaces no pod. It can change only together with the pod revision, and so always has a rollback.

An unsupported runtime is never given to a new pod revision. Its ready pods are left alone, and a lost one is recreated
with its image, which may reject today's configuration.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from pydantic import ValidationError

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.runtime_releases import CURRENT_RELEASE, list_newer_fields
from ensemble_operator.controller.decision import RolloutDecision
from ensemble_operator.controller.kube.records import ManagedPod, SpecRevisionRecord
from ensemble_operator.controller.rollout.history import find_last_good
from ensemble_operator.manifests.model_volumes import list_sources
from ensemble_operator.manifests.revision import UNRECORDED_RUNTIME, Runtime, dump_versioned_fields, restore_spec
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config.pins import PYTHON, select_required, split_pin, to_versions

_PINNED = "pinned"
"""The only variant of a runtime that `spec.placement.image` names."""


def apply_runtime(settings: PodSettings, runtime: Runtime) -> PodSettings:
    """Return the settings for pods with this runtime. A variant that it lacks has the default image."""
    images = settings.images | runtime.images
    return replace(
        settings,
        image_onnx=images["onnx"],
        image_full=images["full"],
        gpu_images={build: images[build.image] for build in settings.gpu_images},
        runtime_release=runtime.release,
    )


def has_unsupported_runtime(history: Iterable[SpecRevisionRecord]) -> bool:
    """Return whether the last good revision has a runtime that this operator no longer supports."""
    good = find_last_good(history)
    return good is not None and not (good.runtime or UNRECORDED_RUNTIME).is_supported


def list_unsupported_fields(spec: EnsembleSpec, served: EnsembleSpec, release: int) -> list[str]:
    """Return the fields of a spec that need a newer runtime than the one which has served an earlier spec."""
    accepted = list_newer_fields(served, release)
    return [field for field in list_newer_fields(spec, release) if field not in accepted]


def list_unmet_pins(spec: EnsembleSpec, settings: PodSettings) -> set[str]:
    """Return the pins of a spec for which the default images have another version, and may not load its files."""
    image_versions = to_versions(settings.image_versions)
    unmet = set()
    for source in list_sources(spec):
        is_strict = source.allow_code if source.require_versions is None else source.require_versions
        for pin in select_required(source.trained_with or ()):
            name, version = split_pin(pin)
            is_enforced = name == PYTHON or is_strict
            if is_enforced and image_versions.get(name, version) != version:
                unmet.add(pin)
    return unmet


@dataclass
class RuntimeSelector:
    """Selects the runtimes of one ensemble."""

    spec: EnsembleSpec
    """The effective spec."""
    rollout: RolloutDecision
    pods: Collection[ManagedPod]
    history: Sequence[SpecRevisionRecord]
    settings: PodSettings
    """They have the default images."""

    @cached_property
    def good(self) -> SpecRevisionRecord | None:
        """The last spec revision that has served."""
        return find_last_good(self.history)

    @cached_property
    def served(self) -> Runtime | None:
        """The runtime of that revision."""
        return None if self.good is None else self.good.runtime or UNRECORDED_RUNTIME

    @cached_property
    def effective(self) -> Runtime:
        """The runtime of the effective spec's pods."""
        pod_revision = self.rollout.pod_revision
        if self.good is not None and self.served is not None and self.good.pod_revision == pod_revision:
            return self.served
        pods = []
        for pod in self.pods:
            has_stopped = pod.deleting and not pod.ready
            if pod.revision == pod_revision and not has_stopped:
                pods.append(pod)
        if pods:
            return min(pods, key=lambda pod: (not pod.ready, pod.created, pod.uid)).runtime
        if self.rollout.effective_spec is not None and self.served is not None and self.served.is_supported:
            return self.served  # a restart of the last good spec has nothing to roll back to
        return self._select_for_new_pods(self.spec)

    @cached_property
    def desired(self) -> Runtime:
        """The runtime that the desired spec gets, unless that was rolled back."""
        pending = self.rollout.pending
        return self.effective if pending is None else self._select_for_new_pods(pending.spec)

    @cached_property
    def _good_spec(self) -> EnsembleSpec | None:
        if self.good is None:
            return None
        document = restore_spec(json.loads(self.good.content), self.spec)
        try:
            return EnsembleSpec.model_validate_json(document, extra="ignore")
        except ValidationError:
            return None

    def _select_for_new_pods(self, spec: EnsembleSpec) -> Runtime:
        """Keep the runtime that has served, unless the change to the spec calls for another."""
        pinned = spec.placement.image
        latest = Runtime(release=CURRENT_RELEASE, images={_PINNED: pinned} if pinned else self.settings.images)
        served = self.served
        before = self._good_spec
        if served is None or before is None:
            return latest
        if not served.is_supported or list_unsupported_fields(spec, before, served.release):
            return latest
        if self._needs_served_image(spec, before):
            return served
        is_retrained = not _collect_training_versions(spec) <= _collect_training_versions(before)
        if pinned == before.placement.image and not is_retrained and not self._is_restarted(spec, before):
            return served
        return served if served.images == latest.images else self._restore_release(latest)

    def _restore_release(self, latest: Runtime) -> Runtime:
        """An image that has served before still has the release that it had then."""
        for stored in self.history:
            runtime = stored.runtime
            if stored.served and runtime and runtime.is_supported and runtime.images == latest.images:
                return runtime
        return latest

    def _needs_served_image(self, spec: EnsembleSpec, before: EnsembleSpec) -> bool:
        """Return whether a restart or a retraining would trade an image that loads the pickles for one that cannot."""
        if spec.placement.image is not None or before.placement.image is not None:
            return False
        return not list_unmet_pins(spec, self.settings).isdisjoint(_collect_training_versions(before))

    def _is_restarted(self, spec: EnsembleSpec, before: EnsembleSpec) -> bool:
        """Return whether the spec has a new restart. One that has failed must not make later edits fail too."""
        if spec.restarted_at in (None, before.restarted_at):
            return False
        for stored in self.history:
            content = json.loads(stored.content)
            if stored.served or content.get("restartedAt") != spec.restarted_at:
                continue
            is_edited_after_failure = stored.failure is not None and content != dump_versioned_fields(spec)
            # The record of such an edit replaces the failed one.
            has_kept_runtime = stored.runtime == self.served
            if is_edited_after_failure or has_kept_runtime:
                return False
        return True


def _collect_training_versions(spec: EnsembleSpec) -> set[str]:
    pins: set[str] = set()
    for source in list_sources(spec):
        pins.update(source.trained_with or ())
    return pins
