"""Learns the node selectors and tolerations that admission adds to an ensemble's pods, before those are planned.

A namespace, a RuntimeClass or a policy may confine pods to some nodes, or open tainted ones to them. A pod that the
operator pins to another node never starts. No object states all these rules, but a dry run returns their result.

The dry runs are repeated after each edit, and every minute while an ensemble waits for a node. One that fails or is
slow delays nothing: the earlier result applies, or else the spec alone. A quota rejects the pod with a GPU whenever it
is used up, so a running pod with a GPU then shows what admission adds. Running pods also spare a new operator most dry
runs, which would dominate its start in a large fleet.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.decision import EnsembleParser, InvalidSpec, parse_ensemble
from ensemble_operator.controller.kube.cache import ObjectCache, namespace_pod_settings
from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.kube.records import EnsembleRecord, ManagedPod, SpecRevisionRecord
from ensemble_operator.controller.kube.resources import ENSEMBLES, NODES, REVISIONS
from ensemble_operator.controller.reconcile.admitted_pods import (
    find_witnesses,
    is_unchanged_by_admission,
    read_admitted_pod,
)
from ensemble_operator.controller.reconcile.context import Context, run_bounded
from ensemble_operator.controller.reconcile.memory import EnsembleSnapshot
from ensemble_operator.controller.reconcile.scope import Scope
from ensemble_operator.controller.rollout.history import find_last_good
from ensemble_operator.inventory.constraints import Admission, AdmittedPod, parse_admitted_pod
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.preflight import build_admission_pod, make_admission_key
from ensemble_operator.manifests.revision import dump_versioned_fields
from ensemble_runtime.config import DeviceKind

logger = logging.getLogger(__name__)
_REPEAT_SECONDS = 60.0
_WAIT_SECONDS = 2.0
"""How long a cycle waits for dry runs. Slower ones continue, and start another cycle."""


@dataclass(slots=True)
class _Probe:
    """The dry runs of one pod template."""

    owner: Owner
    spec: EnsembleSpec
    results: dict[bool, AdmittedPod] = field(default_factory=dict)
    """By whether the pod has a GPU."""

    @property
    def admission(self) -> Admission:
        """The result. An unknown one excludes no node, because a policy may keep only CPU pods off the GPU nodes."""
        cpu = self.results.get(False, AdmittedPod())
        return Admission(cpu, self.results.get(True) or AdmittedPod(tolerations=cpu.tolerations))


@dataclass(slots=True)
class _EnsembleProbes:
    """The probes of an ensemble's desired spec and of its last good one, which serves if the former fits no node."""

    documents: tuple[str, ...] = ()
    probes: dict[str, _Probe] = field(default_factory=dict)
    """By `make_admission_key`."""
    started: float = -math.inf
    due: float = math.inf


class AdmissionProber:
    """Sends the dry runs, and keeps their results."""

    def __init__(self, context: Context, scope: Scope, parser: EnsembleParser) -> None:
        self._parser = parser
        self._context = context
        self._scope = scope
        self._ensembles: dict[str, _EnsembleProbes] = {}
        """By UID."""
        self._tasks: set[asyncio.Task[None]] = set()

    async def refresh(self) -> None:
        """Send the dry runs that are due, and wait briefly for their results."""
        cache = self._context.cache
        history: dict[str | None, list[SpecRevisionRecord]] = defaultdict(list)
        for stored in cache.all(REVISIONS).values():
            history[stored.owner].append(stored)
        records = [record for record in cache.all(ENSEMBLES).values() if self._scope.is_managed(record.namespace)]
        if not cache.all(NODES):
            records = []  # an operator with the scope Namespace does not know the labels that a selector refers to
        self._ensembles = {record.uid: self._ensembles.get(record.uid) or _EnsembleProbes() for record in records}

        new_uids = {uid for uid, ensemble in self._ensembles.items() if not ensemble.documents}
        probes = []
        for record in records:
            probes += self._take_due_probes(record, find_last_good(history[record.uid]))
        if not probes:
            return
        pods = _group_pods(cache)
        jobs = []
        for probe in probes:
            uid = probe.owner.uid
            jobs.append(
                self._run_probe(probe, pods[probe.owner.namespace, uid], history[uid], is_first=uid in new_uids)
            )
        task = asyncio.create_task(run_bounded(jobs))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        await asyncio.wait([task], timeout=_WAIT_SECONDS)
        if not task.done():
            task.add_done_callback(lambda _: self._context.trigger())

    def list_results(self) -> dict[tuple[str, str], Admission]:
        """Return the value of `ClusterState.admissions`."""
        results = {}
        for uid, ensemble in self._ensembles.items():
            for key, probe in ensemble.probes.items():
                results[uid, key] = probe.admission
        return results

    def schedule(self, snapshots: Iterable[EnsembleSnapshot]) -> None:
        """Plan the next dry runs of the ensembles that wait for a node, because the rules may have changed."""
        for snapshot in snapshots:
            if ensemble := self._ensembles.get(snapshot.record.uid):
                ensemble.due = ensemble.started + _REPEAT_SECONDS if _is_waiting(snapshot) else math.inf

    def next_due(self) -> float:
        """Return the monotonic time of the next dry run, or infinity."""
        return min((ensemble.due for ensemble in self._ensembles.values()), default=math.inf)

    def _take_due_probes(self, record: EnsembleRecord, good: SpecRevisionRecord | None) -> list[_Probe]:
        ensemble = self._ensembles[record.uid]
        now = time.monotonic()
        documents = (record.document,) if good is None else (record.document, good.content)
        is_due = ensemble.documents[:1] != documents[:1] or ensemble.due <= now
        if not is_due and documents == ensemble.documents:
            return []

        known = ensemble.probes
        ensemble.documents = documents
        ensemble.probes = {}
        owner = Owner(record.name, record.namespace, record.uid)
        for spec in self._parse_specs(record, good):
            if not spec.devices.simulated:
                key = make_admission_key(spec)
                ensemble.probes[key] = known.get(key) or _Probe(owner, spec)
        if is_due:
            ensemble.started = now
            ensemble.due = math.inf
            return list(ensemble.probes.values())
        return [probe for key, probe in ensemble.probes.items() if key not in known]

    def _parse_specs(self, record: EnsembleRecord, good: SpecRevisionRecord | None) -> list[EnsembleSpec]:
        """Return the desired spec if it is valid, and the last good one if it is another."""
        desired = self._parser.parse(record)
        specs = [] if isinstance(desired, InvalidSpec) else [desired.spec]
        if good is None or (specs and json.loads(good.content) == dump_versioned_fields(specs[0])):
            return specs
        stored, _ = parse_ensemble(replace(record, document=good.content))
        return specs if isinstance(stored, InvalidSpec) else [*specs, stored.spec]

    async def _run_probe(
        self, probe: _Probe, pods: list[ManagedPod], history: list[SpecRevisionRecord], *, is_first: bool
    ) -> None:
        owner = probe.owner
        try:
            witnesses = find_witnesses(probe.spec.placement, pods, history)
            kinds = {False, probe.spec.can_use_gpus}
            if is_first:
                kinds -= self._trust_witnesses(probe, witnesses)
            for has_gpu in sorted(kinds):
                await self._send_dry_run(probe, has_gpu=has_gpu)
            if True in witnesses and True not in probe.results:
                probe.results[True] = read_admitted_pod(witnesses[True], probe.spec.placement)
        except Exception:  # an error with one ensemble affects no other
            logger.exception("unexpected error in a dry run", extra={"ensemble": f"{owner.namespace}/{owner.name}"})

    def _trust_witnesses(self, probe: _Probe, witnesses: Mapping[bool, ManagedPod]) -> set[bool]:
        """Record the running pods to which admission has added nothing. Return the kinds that need no dry run."""
        spec = probe.spec
        for has_gpu, pod in witnesses.items():
            placement = self._context.pod_settings.defaults.apply(spec.placement, has_gpus=has_gpu)
            if is_unchanged_by_admission(pod, placement):
                probe.results[has_gpu] = AdmittedPod()
        needs_cpu_pods = DeviceKind.CPU in spec.devices.effective_kinds or bool(spec.transforms)
        return {False, True} if True in probe.results and not needs_cpu_pods else set(probe.results)

    async def _send_dry_run(self, probe: _Probe, *, has_gpu: bool) -> None:
        context = self._context
        settings = namespace_pod_settings(probe.owner.namespace, context.pod_settings, context.cache)
        pod = build_admission_pod(probe.owner, probe.spec, settings, has_gpu=has_gpu)
        with suppress(KubeError):  # the status reports it if a real pod is rejected too
            admitted = await context.writer.dry_run(pod)
            probe.results[has_gpu] = parse_admitted_pod(pod["spec"], admitted["spec"])


def _group_pods(cache: ObjectCache) -> dict[tuple[str, str | None], list[ManagedPod]]:
    """Return the operator's pods by namespace and by the UID of their ensemble."""
    pods = defaultdict(list)
    for (namespace, _), pod in cache.list_managed_pods().items():
        pods[namespace, pod.owner].append(pod)
    return pods


def _is_waiting(snapshot: EnsembleSnapshot) -> bool:
    decision = snapshot.decision
    is_blocked = decision.blocker is not None and decision.is_accepted
    has_unschedulable_pod = any(pod.reason == "Unschedulable" for pod in snapshot.existing.pods.values())
    return is_blocked or decision.shortage.message is not None or has_unschedulable_pod
