"""Runs an ensemble privately on this machine, for `ensemblectl score` and the Python API."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from ensemble_operator.api.manifest import Manifest
from ensemble_operator.api.objective import Objective
from ensemble_operator.cli.client.server import discover_model
from ensemble_operator.cli.local.measured_plans import load_measured_plan
from ensemble_operator.cli.local.models import fetch_digests, fetch_missing, members_to_load
from ensemble_operator.cli.local.planning import find_best_plans, prepare_planning, resolve_digests
from ensemble_operator.cli.local.serving import RuntimeProcess, find_free_port, local_runtime_config
from ensemble_operator.cli.manifest_file import read_manifest
from ensemble_operator.manifests.exposure import configure_shard_serving
from ensemble_runtime.config import Listen, Member, ModelSource, Serving
from ensemble_runtime.config.serving import MAX_DURATION_MS

_HOST = "127.0.0.1"
_MIN_MEMBER_TIMEOUT_SECONDS = 60


def read_offline_manifest(file: Path, *, cascade: bool = True) -> Manifest:
    """Read a manifest, pin its models, and remove the settings that only suit online traffic.

    A quorum and a cascade's `underLoad` would make results depend on timing, because the queue is always full. Shadows
    and audits take device time without contributing to a result.

    Args:
        file: The manifest.
        cascade: Whether to keep the cascade.

    Raises:
        EnsembleError: The manifest is invalid, or a model is missing.
    """
    manifest = read_manifest(file)
    spec = manifest.ensemble.spec
    spec, digests = resolve_digests(spec.model_copy(update={"members": tuple(m for m in spec.members if not m.shadow)}))
    stages, stacking = spec.combination.cascade if cascade else None, spec.combination.model
    if stages is not None and (stages.under_load or stages.audited):
        stages = stages.model_copy(update={"under_load": None, "audit": 0.0})
    if stacking is not None and stacking.sha256 is None:
        stacking = _pin(stacking, fetch_digests([Member(name="stacking", model=stacking)])["stacking"])
    changes = {
        "members": tuple(m.model_copy(update={"model": _pin(m.model, digests[m.name])}) for m in spec.members),
        "combination": spec.combination.model_copy(update={"cascade": stages, "model": stacking}),
        "serving": spec.serving.model_copy(update={"quorum": None}),
        "objective": Objective(),
        "autoscaling": None,
    }
    return replace(manifest, ensemble=manifest.ensemble.model_copy(update={"spec": spec.model_copy(update=changes)}))


def _pin(source: ModelSource, digest: str) -> ModelSource:
    return source.model_copy(update={"sha256": source.sha256 or digest})


def _configure_offline_serving(serving: Serving) -> Serving:
    """Close all other ports, and lift the limits that protect the latency of online clients."""
    changes = {
        "timeout_ms": MAX_DURATION_MS,
        "member_timeout_ms": 1000 * max(serving.patience, _MIN_MEMBER_TIMEOUT_SECONDS),
        "max_body_mib": max(serving.max_body_mib, Serving().max_body_mib),
        "max_connection_age_ms": None,
        "drain_ms": 0,
        "page": False,
        "tracing": None,
    }
    return configure_shard_serving(serving).model_copy(update=changes)


class OfflineServer:
    """A runtime on a free loopback port. It stops on `close`, on garbage collection, and when this process ends.

    Attributes:
        spec: The ensemble.
        plan: The plan that is served.
        model: The address and metadata for the client.
    """

    def __init__(self, manifest: Manifest, profiles: Sequence[Path]) -> None:
        """Profile, plan and start the result of `read_offline_manifest`, and wait until it is ready."""
        prepared = prepare_planning(manifest, profiles)
        self.spec = prepared.ensemble.spec
        measured = load_measured_plan(prepared)
        self.plan = measured.plan if measured else find_best_plans(prepared.problem)[0]
        fetch_missing(members_to_load(prepared.ensemble, prepared.digests, self.plan))
        config = local_runtime_config(prepared, self.plan, Listen(host=_HOST, port=find_free_port(_HOST)))
        config = config.model_copy(update={"serving": _configure_offline_serving(config.serving)})
        # The runtime dies with the thread that starts it, and the caller's thread may be short-lived.
        parent = ThreadPoolExecutor(1, "ensemble-runtime")
        # Its warnings about failed batches would repeat the errors that the caller receives.
        runtime = parent.submit(RuntimeProcess, config, log_level="ERROR").result()
        self._stop = weakref.finalize(self, _stop_runtime, runtime, parent)
        try:
            runtime.wait_until_ready()
            self.model = discover_model(runtime.url, config.name)
        except BaseException:
            self.close()
            raise

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return not self._stop.alive

    def close(self) -> None:
        """Stop the runtime, and wait for its exit."""
        self._stop()


def _stop_runtime(runtime: RuntimeProcess, parent: ThreadPoolExecutor) -> None:
    runtime.stop()
    parent.shutdown(wait=False)
