"""The objects that the steps of a cycle share."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable, Iterable
from dataclasses import dataclass, field
from datetime import datetime

from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeClient
from ensemble_operator.controller.kube.writer import ObjectWriter
from ensemble_operator.controller.metrics import Metrics
from ensemble_operator.controller.settings import Settings
from ensemble_operator.inventory.slices import DRIVERS
from ensemble_operator.manifests.settings import USER, NetworkSettings, PodSettings

_MAX_CONCURRENT = 16
"""Maximum number of ensembles whose objects are written concurrently."""


@dataclass(frozen=True, slots=True)
class Context:
    """The operator's settings, and its access to the cluster."""

    settings: Settings
    pod_settings: PodSettings
    kube: KubeClient
    cache: ObjectCache
    writer: ObjectWriter
    metrics: Metrics
    trigger: Callable[[], None]
    """Requests another cycle."""
    now: Callable[[], datetime]
    backoff: Backoff[Hashable] = field(default_factory=Backoff)

    def record_failure(self, step: str, key: Hashable, error: Exception) -> None:
        """Count the error of a step, and start the backoff of `key`."""
        self.metrics.errors.labels(step).inc()
        self.backoff.record_failure(key, str(error), time.monotonic())


def build_pod_settings(settings: Settings, cache: ObjectCache) -> PodSettings:
    """Return the settings of the pods of all namespaces."""
    return PodSettings(
        image_onnx=settings.runtime_image_onnx,
        image_full=settings.runtime_image_full,
        gpu_images=settings.gpu_images,
        image_versions=settings.runtime_versions or (),
        find_gpu_platform=cache.find_gpu_platform,
        platforms=settings.platforms,
        network=NetworkSettings(
            ca_certificates=settings.runtime_ca_certificates,
            http_proxy=settings.runtime_http_proxy,
            https_proxy=settings.runtime_https_proxy,
            no_proxy=settings.runtime_no_proxy,
        ),
        pull_policy=settings.image_pull_policy,
        model_cache_claim=settings.model_cache_claim or None,
        model_cache_mib=settings.model_cache_mib,
        drivers={**DRIVERS, **settings.dra_drivers},
        network_peers=settings.network_peers,
        user=USER if settings.user_ids == "Fixed" else None,
        defaults=settings.defaults,
    )


async def run_bounded(jobs: Iterable[Awaitable[None]]) -> None:
    """Run all jobs, a limited number at a time."""
    free = asyncio.Semaphore(_MAX_CONCURRENT)

    async def run(job: Awaitable[None]) -> None:
        async with free:
            await job

    async with asyncio.TaskGroup() as group:
        for job in jobs:
            group.create_task(run(job))
