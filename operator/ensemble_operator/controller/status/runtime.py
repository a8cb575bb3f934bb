"""Computes `status.runtime`: whether an ensemble runs the default images, and can be moved to them. No I/O."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from ensemble_operator.api.rollout import Strategy
from ensemble_operator.api.status import MAX_IMAGES, RolloutPhase, RuntimeState
from ensemble_operator.controller.decision import BlockReason, Decision
from ensemble_operator.controller.kube.records import SpecRevisionRecord
from ensemble_operator.controller.rollout.diff import Changes
from ensemble_operator.controller.rollout.runtimes import RuntimeSelector, list_unmet_pins
from ensemble_operator.manifests.revision import Runtime
from ensemble_runtime.config.pins import make_pins, split_pin, to_versions


def compute_runtime_status(decision: Decision, changes: Changes, *, is_up_to_date: bool) -> dict[str, Any] | None:
    """Return the status, or None without an effective spec. `is_up_to_date` is the condition UpToDate."""
    runtimes = changes.runtimes
    if runtimes is None:
        return None
    state = _find_state(runtimes, decision, changes)
    status: dict[str, Any] = {"state": state.value}
    if images := sorted({pod.image for pod in runtimes.pods if not pod.deleting}):
        status["images"] = images[:MAX_IMAGES]
    if state in (RuntimeState.OUTDATED, RuntimeState.ROLLED_BACK):
        obstacle = _find_obstacle(runtimes, decision, changes, is_up_to_date=is_up_to_date)
        if obstacle is not None:
            status["blockedBy"] = obstacle
    return status


def _find_state(runtimes: RuntimeSelector, decision: Decision, changes: Changes) -> RuntimeState:
    if runtimes.spec.placement.image is not None:
        return RuntimeState.PINNED
    if _is_changing(runtimes, decision, changes):
        return RuntimeState.OUTDATED if _is_stalled(runtimes, decision, changes) else RuntimeState.UPGRADING
    if _is_default(runtimes.effective, runtimes):
        return RuntimeState.CURRENT
    failed = _find_failed_record(runtimes)
    if failed is not None and failed.runtime is not None and _is_default(failed.runtime, runtimes):
        return RuntimeState.ROLLED_BACK
    return RuntimeState.OUTDATED


def _is_default(runtime: Runtime, runtimes: RuntimeSelector) -> bool:
    """Return whether a runtime has the default images, as far as the ensemble's pods use them."""
    if not runtime.is_supported:
        return False
    defaults = runtimes.settings.images
    if runtime.images == defaults:
        return True
    used = {runtimes.settings.select_variant(runtimes.spec, pod.devices) for pod in runtimes.pods}
    images = defaults | runtime.images
    return all(images[variant] == defaults[variant] for variant in used or defaults)


def _is_changing(runtimes: RuntimeSelector, decision: Decision, changes: Changes) -> bool:
    """Return whether a rollout of another runtime, or its rollback, is unfinished."""
    if runtimes.served not in (None, runtimes.desired):
        return True
    old_pods = [pod for pod in runtimes.pods if pod.revision != runtimes.rollout.pod_revision]
    if changes.stuck:
        old_pods = [pod for pod in old_pods if not pod.deleting]
    if any(pod.runtime != runtimes.effective for pod in old_pods):
        return True
    failed = _find_failed_record(runtimes)
    has_failed_upgrade = failed is not None and failed.runtime not in (None, runtimes.effective)
    return has_failed_upgrade and not (changes.progress.complete or _awaits_upgrade(decision))


def _is_stalled(runtimes: RuntimeSelector, decision: Decision, changes: Changes) -> bool:
    """Return whether a rollout waits for the user or for capacity. It must not hold up the upgrade of others."""
    if runtimes.spec.rollout.strategy is Strategy.ON_DELETE or changes.update.state.phase is RolloutPhase.HELD:
        return True
    if decision.blocker is not None:
        has_failed_profile = any(profile.last_error is not None for profile in decision.profiling.missing)
        return has_failed_profile or decision.blocker.reason is not BlockReason.WAITING
    is_rollback_late = changes.proven and changes.progress.late is not None
    return is_rollback_late or changes.steps.blocked is not None or not decision.placement.plans


def _find_obstacle(
    runtimes: RuntimeSelector, decision: Decision, changes: Changes, *, is_up_to_date: bool
) -> str | None:
    """Return why a restart would not move the ensemble to the default images under the protection of a rollback."""
    if unmet := list_unmet_pins(runtimes.spec, runtimes.settings):
        return _explain_unmet_pins(unmet, runtimes.settings.image_versions)
    if not decision.wants_pods or not changes.steps.ready_replicas:
        return "no replica is ready"
    if runtimes.spec.rollout.strategy is Strategy.ON_DELETE:
        return "rollout.strategy is OnDelete; restart the ensemble, and delete its pods"
    failed = _find_failed_record(runtimes)
    if failed is None or runtimes.good is None:
        can_restart = is_up_to_date or _awaits_upgrade(decision)
        return None if can_restart else "it is not up to date; see the condition UpToDate"
    if _identify_change(failed) != _identify_change(runtimes.good):
        return "a change was rolled back; correct or revert it first"
    return None if changes.progress.complete or _awaits_upgrade(decision) else "a rollback is unfinished"


def _explain_unmet_pins(unmet: set[str], image_versions: Sequence[str]) -> str:
    needed = to_versions(sorted(unmet))
    present = [pin for pin in image_versions if split_pin(pin)[0] in needed]
    return (
        f"its pickles need {', '.join(make_pins(needed))}, but the default images have {', '.join(present)}; save it "
        "again with those versions, or give it an image of its own with `ensemblectl push --build-image`"
    )


def _awaits_upgrade(decision: Decision) -> bool:
    """Return whether an unsupported runtime blocks the spec. Its pods are left alone, so no rollout is under way."""
    return decision.blocker is not None and decision.blocker.reason is BlockReason.OLD_RUNTIME


def _find_failed_record(runtimes: RuntimeSelector) -> SpecRevisionRecord | None:
    rollback = runtimes.rollout.rollback
    if rollback is None:
        return None
    return next((stored for stored in runtimes.history if stored.spec_revision == rollback.spec_revision), None)


def _identify_change(stored: SpecRevisionRecord) -> object:
    return json.loads(stored.content) | {"restartedAt": None}, stored.digests
