"""Starts the operator's tasks: watches, reconciler, pod observer, autoscaler, webhook, CRD check and Lease renewal."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import kopf

from ensemble_operator.api.crd import crds
from ensemble_operator.controller.autoscaler import Autoscaler
from ensemble_operator.controller.eviction_webhook import EvictionWebhook
from ensemble_operator.controller.kube import resources
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeClient, KubeError, connect, retry_until_available
from ensemble_operator.controller.kube.leader_election import DEFAULT_LEASE_NAMESPACE, LeaderElection
from ensemble_operator.controller.kube.resources import Resource
from ensemble_operator.controller.kube.watch import (
    build_registry,
    deliver_whole_lists,
    kopf_settings,
    restart_watches_on_error,
)
from ensemble_operator.controller.metrics import Heartbeat, Metrics, serve_health_and_metrics
from ensemble_operator.controller.planning_process import PlanningProcess
from ensemble_operator.controller.reconciler import Reconciler
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.controller.scheduler.tenant_policy import TenantPolicy
from ensemble_operator.controller.settings import Settings
from ensemble_operator.controller.status.observer import PodObserver, UpdateObserver
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.logs import JsonFormatter, log_to_stderr

PART_OF_SELECTOR = "app.kubernetes.io/part-of=ensembles"
"""Label selector for child resources. The operator's objects carry the label, and a static inventory must too."""
_LIVENESS_SECONDS = 180.0
"""Heartbeat timeout. It exceeds the planning time plus a round of retries against an unreachable server."""
_MIB = 2**20

logger = logging.getLogger(__name__)

_CRD_CHECK_SECONDS = 300.0
_NAMESPACE_CHECK_SECONDS = 15.0
_MAX_LOGGED_FIELDS = 5
_SERVER_MANAGED_FIELDS = frozenset({"apiVersion", "kind", "metadata"})
_Schema = Mapping[str, Any]


class OperatorError(EnsembleError):
    """The operator cannot run."""


async def run(settings: Settings) -> None:
    """Run the operator until it is stopped.

    Raises:
        KubeError: The API server rejected a required request.
        OperatorError: The CRDs are not installed, or no listed namespace is accessible.
    """
    _configure_logging(settings)
    # Process 1 of a container ignores signals that it does not handle, and a standby never starts kopf's handlers.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, sys.exit)
    metrics, cache, heartbeat = Metrics(), ObjectCache(), Heartbeat(_LIVENESS_SECONDS)
    scheduler = partial(
        Scheduler,
        settings.gpu_reserve_mib * _MIB,
        settings.dra_drivers,
        settings.platforms,
        settings.model_cache_claim,
        trust_spec_priority=settings.cross_namespace_preemption == "SpecPriority",
        default_cpu_devices=settings.default_cpu_devices,
        policy=TenantPolicy.from_settings(settings),
        gpu_images=tuple(settings.gpu_images),
    )
    planning_process = PlanningProcess(scheduler)
    async with (
        connect(partial(_record_request, metrics, heartbeat)) as kube,
        serve_health_and_metrics(
            liveness_port=settings.liveness_port,
            metrics_port=settings.metrics_port,
            check=heartbeat.check,
            registry=metrics.registry,
        ) as ports,
    ):
        logger.info("starts", extra={"livenessPort": ports[0], "metricsPort": ports[1]})
        namespaces = await retry_until_available(partial(_find_namespaces, kube, settings))
        # Importing the planner is the longest step of a failover, so a standby does that while it waits for the Lease.
        planning_process.start()
        pod_name = os.environ.get("HOSTNAME") or socket.gethostname()
        webhook = EvictionWebhook(kube, settings, metrics, pod_name)
        await webhook.leave_service()
        elections, renewals = await _become_leader(kube, settings, pod_name, namespaces, heartbeat)
        metrics.leader.set(1)
        sources = await retry_until_available(partial(discover_resources, kube, settings, namespaces))
        scopes = {resource: _find_scope(resource, settings, namespaces) for resource in sources}
        reconciler = Reconciler(
            settings, kube, cache, planning_process, metrics, sources, heartbeat.beat, elections, scopes
        )
        on_event = partial(_handle_event, cache, reconciler, metrics)
        await retry_until_available(partial(_require_list_permissions, kube, scopes))
        deliver_whole_lists(sources, reconciler.observe_list)
        restart_watches_on_error(scopes)
        try:
            await _run_until_first_exit(
                kopf.operator(
                    registry=build_registry(sources, on_event),
                    settings=kopf_settings(sources),
                    standalone=True,
                    clusterwide=True,  # `scopes` narrows each watch
                ),
                reconciler.run(),
                PodObserver(
                    cache,
                    reconciler.update_stats,
                    is_managed=reconciler.is_managed,
                    publish_loads=reconciler.update_loads,
                ).run(),
                UpdateObserver(reconciler.list_updating_pods, reconciler.update_reports).run(),
                Autoscaler(cache, reconciler).run(),
                webhook.run(reconciler, namespaces[0] or "default"),
                monitor_crds(kube, metrics),
                _monitor_namespaces(kube, settings, namespaces),
                *renewals,
            )
        finally:
            planning_process.close()
            await asyncio.gather(*(election.release() for election in elections))


async def _find_namespaces(kube: KubeClient, settings: Settings) -> tuple[str, ...]:
    """Return the namespaces to manage, or one empty string for all. A deleted namespace must not stop the others.

    Raises:
        OperatorError: The CRDs are not installed, or none of the listed namespaces is accessible.
    """
    if not await kube.is_served(resources.ENSEMBLES):
        raise OperatorError("the API server does not serve inferenceensembles.ensembles.dev/v1alpha1: install the CRDs")
    if settings.namespace or not settings.namespaces:
        return (settings.namespace,)
    found = tuple(
        [namespace for namespace in settings.namespaces if await kube.can_list(resources.ENSEMBLES, namespace)]
    )
    if not found:
        raise OperatorError(
            f"RBAC forbids listing ensembles in {', '.join(settings.namespaces)}; create the namespaces and upgrade "
            "the Helm release, which creates a Role in each"
        )
    return found


async def _monitor_namespaces(kube: KubeClient, settings: Settings, namespaces: Sequence[str]) -> None:
    """Return, so that the operator restarts, when a listed namespace becomes accessible or inaccessible."""
    while True:
        await asyncio.sleep(_NAMESPACE_CHECK_SECONDS)
        with suppress(KubeError):  # the reconciler reports API errors
            if settings.watch_namespaces and await _find_namespaces(kube, settings) != namespaces:
                logger.warning("restarting because the set of accessible namespaces changed")
                return


async def _become_leader(
    kube: KubeClient, settings: Settings, identity: str, namespaces: Sequence[str], heartbeat: Heartbeat
) -> tuple[list[LeaderElection], list[asyncio.Task[None]]]:
    """Acquire the Lease of each scope, and return the elections with their renewal tasks.

    All operators acquire Leases in the same order, so two of them cannot wait for each other.
    """
    shared = settings.lease_namespace or DEFAULT_LEASE_NAMESPACE
    elections = [LeaderElection(kube, identity, n, shared, heartbeat.beat, settings.installation) for n in namespaces]
    renewals = []
    for election in elections:
        await retry_until_available(election.acquire)
        renewals.append(asyncio.create_task(election.renew()))
    await asyncio.sleep(max(election.handover_until for election in elections) - time.monotonic())
    kube.may_write = lambda: all(election.is_leader() for election in elections)
    return elections, renewals


def _find_scope(resource: Resource, settings: Settings, namespaces: tuple[str, ...]) -> tuple[str, ...]:
    """Return the namespaces in which to read a resource. The inventory needs the pods and claims of all of them."""
    if settings.namespace:
        return namespaces
    if namespaces == ("",) or not resource.namespaced or resource in (resources.PODS, resources.CLAIMS):
        return ("",)
    has_inventory = resource is resources.CONFIG_MAPS and settings.static_inventory and settings.static_namespace
    return tuple(sorted({*namespaces, settings.static_namespace})) if has_inventory else namespaces


async def discover_resources(kube: KubeClient, settings: Settings, namespaces: Sequence[str]) -> dict[Resource, str]:
    """Return the resources to watch, each with its label selector."""
    sources = dict.fromkeys((resources.PROFILES, resources.PODS, resources.ENSEMBLES), "")
    children = resources.CONFIG_MAPS, resources.SERVICES, resources.BUDGETS, resources.POLICIES, resources.REVISIONS
    sources |= dict.fromkeys(children, PART_OF_SELECTOR)
    for resource in (resources.LIMIT_RANGES, resources.QUOTAS, resources.HPAS):
        if await kube.can_list(resource, namespaces[0]):
            sources[resource] = ""
    if not settings.namespace:
        sources[resources.NODES] = ""
        for resource in (resources.VOLUMES, resources.PRIORITY_CLASSES):
            if await kube.can_list(resource):
                sources[resource] = ""
        if await kube.is_served(resources.SLICES):
            sources |= {resources.SLICES: "", resources.CLAIMS: "", resources.TEMPLATES: PART_OF_SELECTOR}
            served = [version for version in resources.TAINT_RULES if await kube.is_served(version)]
            if not served:
                logger.info("the API server serves no known version of DeviceTaintRule, so none is applied")
            elif await kube.can_list(served[0]):
                sources[served[0]] = ""
    return sources


async def _require_list_permissions(kube: KubeClient, scopes: Mapping[Resource, Sequence[str]]) -> None:
    """Raise `KubeError` if a resource cannot be listed. kopf would retry that for ever."""
    for resource, namespaces in scopes.items():
        for namespace in namespaces:
            await kube.try_list(resource, namespace)


def _handle_event(
    cache: ObjectCache, reconciler: Reconciler, metrics: Metrics, resource: Resource, event: Mapping[str, Any]
) -> None:
    metrics.events.labels(resource.kind).inc()
    metrics.last_event.labels(resource.kind).set(time.time())
    update = cache.forget if event["type"] == "DELETED" else cache.observe
    if update(resource, event["object"]):
        reconciler.trigger()


def _record_request(metrics: Metrics, heartbeat: Heartbeat, verb: str, kind: str, status: int) -> None:
    """Count a request attempt as a heartbeat too: an unreachable API server is no reason to restart the operator."""
    metrics.request(verb, kind, status)
    heartbeat.beat()


async def _run_until_first_exit(*jobs: Awaitable[None]) -> None:
    """Run all jobs until one returns or fails, then cancel the others."""
    tasks = [asyncio.ensure_future(job) for job in jobs]
    done, rest = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in rest:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
    for task in done:
        task.result()


def _configure_logging(settings: Settings) -> None:
    as_text = logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    log_to_stderr(settings.log_level, JsonFormatter() if settings.log_format == "json" else as_text)
    logging.getLogger("kopf").setLevel(logging.WARNING)


async def monitor_crds(kube: KubeClient, metrics: Metrics) -> None:
    """Periodically check for outdated CRDs, log each new finding once, and export a metric.

    The API server silently prunes fields that its CRDs lack. `helm upgrade` updates the CRDs, but other installation
    methods may not.
    """
    logged: tuple[str, ...] = ()
    while True:
        try:
            missing = await find_missing_crd_fields(kube)
        except KubeError as error:  # the reconciler reports API errors
            logger.debug("cannot read the CRD schemas: %s", error)
        else:
            metrics.outdated.set(len(missing))
            if missing and missing != logged:
                more = len(missing) - _MAX_LOGGED_FIELDS
                logger.warning(
                    "CRDs are older than the operator: the API server drops %s%s; apply the CRDs of this version",
                    ", ".join(missing[:_MAX_LOGGED_FIELDS]),
                    f" and {more} more fields" if more > 0 else "",
                )
            logged = missing
        await asyncio.sleep(_CRD_CHECK_SECONDS)


async def find_missing_crd_fields(kube: KubeClient) -> tuple[str, ...]:
    """Return the fields of the operator's CRDs that the API server lacks, as kind and path.

    Raises:
        KubeError: The schemas cannot be read.
    """
    served = await kube.get_schemas(resources.ENSEMBLES)
    found: list[str] = []
    for crd in crds().values():
        kind = crd["spec"]["names"]["kind"]
        if kind in served:  # a schema is published shortly after its CRD is created
            found += _missing_paths(crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"], served[kind], kind)
    return tuple(found)


def _missing_paths(expected: _Schema, served: _Schema, path: str) -> Iterator[str]:
    """Yield the paths that the operator's schema has and the served one lacks."""
    known = served.get("properties", {})
    for name, field in expected.get("properties", {}).items():
        if "." not in path and name in _SERVER_MANAGED_FIELDS:
            continue
        if name in known:
            yield from _missing_paths(field, known[name], f"{path}.{name}")
        elif known or not served.get("x-kubernetes-preserve-unknown-fields"):
            yield f"{path}.{name}"
    for inner in ("items", "additionalProperties"):
        if isinstance(expected.get(inner), Mapping) and isinstance(served.get(inner), Mapping):
            yield from _missing_paths(expected[inner], served[inner], f"{path}[]")
