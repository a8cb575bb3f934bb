"""Selects the runtime images of an ensemble's pods. No I/O.

All pods of a pod revision have one runtime, which they and their ControllerRevision record. The runtime enters no hash,
so a new default replaces no pod. It can change only together with the pod revision, and so always has a rollback.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from pydantic import ValidationError

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.runtime_releases import CURRENT_RELEASE, UNRECORDED_RELEASE, list_newer_fields
from ensemble_operator.controller.decision import RolloutDecision
from ensemble_operator.controller.kube.records import ManagedPod, SpecRevisionRecord
from ensemble_operator.controller.rollout.history import HistoryUpdate, find_last_good, rebuild_record
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.model_volumes import list_sources
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.revision import Runtime, dump_versioned_fields, restore_spec
from ensemble_operator.manifests.settings import PodSettings

_PINNED = "pinned"
"""The only variant of a runtime that `spec.placement.image` names."""
_FIRST_RELEASE = 1
"""Its runtime rejects the gRPC port, which every configuration has now."""


def apply_runtime(settings: PodSettings, runtime: Runtime) -> PodSettings:
    """Return the settings for pods with this runtime. A variant that it lacks has the default image."""
    if runtime.release == _FIRST_RELEASE:
        return settings
    images = settings.images | runtime.images
    return replace(
        settings,
        image_onnx=images["onnx"],
        image_full=images["full"],
        gpu_images={build: images[build.image] for build in settings.gpu_images},
        runtime_release=runtime.release,
    )


def has_runtime(pod: ManagedPod, runtime: Runtime) -> bool:
    """Return whether a pod was built for a runtime. Its annotation decides, because admission may rewrite images."""
    if pod.runtime is None:
        return pod.image in runtime.images.values()
    return pod.runtime == runtime


def list_unsupported_fields(spec: EnsembleSpec, served: EnsembleSpec, release: int) -> list[str]:
    """Return the fields of a spec that need a newer runtime than the one which has served an earlier spec."""
    accepted = list_newer_fields(served, release)
    return [field for field in list_newer_fields(spec, release) if field not in accepted]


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
        """The runtime of that revision, if it is known."""
        if self.good is None:
            return None
        recorded = self.good.runtime
        pods = [pod for pod in self.pods if pod.revision == self.good.pod_revision]
        needs_adoption = recorded is None
        if recorded is not None and not any(has_runtime(pod, recorded) for pod in pods):
            # After a downgrade, an earlier operator may have replaced the pods without updating the record.
            needs_adoption = any(pod.ready for pod in pods)
        if not needs_adoption or self._good_spec is None:
            return recorded
        if pods or self._good_spec.placement.image is not None:
            return self._adopt(self._good_spec, pods)
        return None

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
            return self._adopt(self.spec, pods)
        if self.rollout.effective_spec is not None and self.served is not None:
            return self.served  # a restart of the last good spec has nothing to roll back to
        return self._select_for_new_pods(self.spec)

    @cached_property
    def desired(self) -> Runtime:
        """The runtime that the desired spec gets, unless that was rolled back."""
        pending = self.rollout.pending
        return self.effective if pending is None else self._select_for_new_pods(pending.spec)

    def add_adoption(self, owner: Owner, update: HistoryUpdate) -> HistoryUpdate:
        """Return the update with a write that records the runtime of the last good revision, if that lacks it."""
        good = self.good
        if good is None or good.runtime == self.served:
            return update
        is_written = any(body["metadata"]["name"] == good.name for body in update.write)
        if is_written or good in update.delete:
            return update
        return replace(update, write=(*update.write, rebuild_record(owner, replace(good, runtime=self.served))))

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
        if served is None or before is None or list_unsupported_fields(spec, before, served.release):
            return latest
        is_retrained = not _collect_training_versions(spec) <= _collect_training_versions(before)
        if pinned == before.placement.image and not is_retrained and not self._is_restarted(spec, before):
            return served
        # An image that has served before still has the release that it had then.
        if served.images == latest.images:
            return served
        for stored in self.history:
            if stored.served and stored.runtime and stored.runtime.images == latest.images:
                return stored.runtime
        return latest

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

    def _adopt(self, spec: EnsembleSpec, pods: Sequence[ManagedPod]) -> Runtime:
        """Return the runtime of existing pods. If they differ, ready pods count first, and then older ones."""
        pods = sorted(pods, key=lambda pod: (not pod.ready, pod.created, pod.uid))
        if pods and pods[0].runtime is not None:
            return pods[0].runtime
        if spec.placement.image is not None:
            return Runtime(release=UNRECORDED_RELEASE, images={_PINNED: spec.placement.image})
        running: dict[str, str] = {}
        for pod in pods:
            running.setdefault(self.settings.select_variant(spec, pod.devices), pod.image)
        release = _FIRST_RELEASE if any(map(_is_from_first_release, pods)) else UNRECORDED_RELEASE
        return Runtime(release=release, images=_complete_variants(running, self.settings.images))


def _is_from_first_release(pod: ManagedPod) -> bool:
    return pod.is_head and "grpc" not in pod.ports and labels.UPDATE not in pod.annotations


def _collect_training_versions(spec: EnsembleSpec) -> set[str]:
    pins: set[str] = set()
    for source in list_sources(spec):
        pins.update(source.trained_with or ())
    return pins


def _complete_variants(running: Mapping[str, str], defaults: Mapping[str, str]) -> dict[str, str]:
    """Add the variants that no pod runs, which a replica needs when it moves between CPUs and GPUs.

    Where the names of the default images differ only in their variant, those of the earlier images did too.
    """
    known_variant, known_image = next(iter(running.items()))
    suffix = f"-{known_variant}"
    default_stem = defaults[known_variant].removesuffix(suffix)
    images = dict(defaults)
    for variant, default in defaults.items():
        if default == defaults[known_variant]:
            images[variant] = known_image
        elif default == f"{default_stem}-{variant}" and known_image.endswith(suffix):
            images[variant] = f"{known_image.removesuffix(suffix)}-{variant}"
    return images | dict(running)
