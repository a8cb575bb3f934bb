"""The private server of `verify`, `evaluate`, `score` and the Python API, which has no limits for online traffic."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from pathlib import Path

from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_operator.api.objective import Objective
from ensemble_operator.manifests.exposure import configure_shard_serving
from ensemble_runtime.config import Listen, Member, ModelSource, RuntimeConfig, Serving
from ensemble_runtime.config.capacity.sizes import count_short_queue_rows, tensor_bytes
from ensemble_runtime.config.combining.combination import Cascade
from ensemble_runtime.config.serving import MAX_DURATION_MS
from ensemble_runtime.config.transforms.patch_cascade import PatchCascadeOptions
from ensemble_runtime.config.transforms.spec import has_side_effects
from ensemble_runtime.config.verification import VerificationState
from ensemblectl.clients.gateway.server import discover_model
from ensemblectl.running.local.models import fetch_digests, fetch_missing, members_to_load, warn_once
from ensemblectl.running.local.offline_plans import PlanManifest, count_long_queue_rows, plan_open_job
from ensemblectl.running.local.planning import resolve_digests
from ensemblectl.running.local.runtime_log import LogForwarder, filter_log
from ensemblectl.running.local.serving import RuntimeProcess, find_free_port, local_runtime_config
from ensemblectl.util.manifests.files import read_manifest

_HOST = "127.0.0.1"
_MIN_MEMBER_TIMEOUT_SECONDS = 60


def read_offline_manifest(file: Path, *, cascade: bool = True, explains: bool = False) -> Manifest:
    """Read a manifest, pin its models, and remove the settings that only suit online traffic.

    A quorum and a cascade's `underLoad` would make results depend on timing, because the queue is always full. Shadows
    and audits take device time without contributing to a result.

    Args:
        file: The manifest.
        cascade: Whether to keep the cascade.
        explains: Whether to keep the background of explanations, which then has to be available.

    Raises:
        EnsembleError: The manifest is invalid, or a model is missing.
    """
    return to_offline_manifest(read_manifest(file), cascade=cascade, explains=explains)


def _to_offline_cascade(stages: Cascade | None) -> Cascade | None:
    if stages is None or not (stages.under_load or stages.audited):
        return stages
    return stages.model_copy(update={"under_load": None, "audit": 0.0})


def to_offline_manifest(manifest: Manifest, *, cascade: bool = True, explains: bool = False) -> Manifest:
    """Convert a manifest that has been read; see `read_offline_manifest`."""
    spec = manifest.ensemble.spec
    spec, digests = resolve_digests(spec.model_copy(update={"members": tuple(m for m in spec.members if not m.shadow)}))
    stages = _to_offline_cascade(spec.combination.cascade) if cascade else None
    stacking = spec.combination.model
    if stacking is not None and stacking.sha256 is None:
        stacking = _pin(stacking, fetch_digests([Member(name="stacking", model=stacking)])["stacking"])
    if not cascade and spec.transforms:
        others = tuple(transform for transform in spec.transforms if transform.type != PatchCascadeOptions.type_name)
        spec = spec.model_copy(update={"transforms": others or None})
    return update_spec(
        manifest,
        members=tuple(m.model_copy(update={"model": _pin(m.model, digests[m.name])}) for m in spec.members),
        combination=spec.combination.model_copy(update={"cascade": stages, "model": stacking}),
        serving=spec.serving.model_copy(update={"quorum": None, "mlflow_predictions": None}),
        explanation=spec.explanation if explains else None,
        transforms=spec.transforms,
        objective=Objective(),
        autoscaling=None,
    )


def _pin(source: ModelSource, digest: str) -> ModelSource:
    return source.model_copy(update={"sha256": source.sha256 or digest})


def _configure_offline_serving(config: RuntimeConfig) -> RuntimeConfig:
    """Close all other ports, and lift the limits that protect the latency of online clients."""
    serving, long_queue = config.serving, count_long_queue_rows(tensor_bytes(config))
    changes = {
        "timeout_ms": max(serving.timeout_ms, MAX_DURATION_MS),
        "member_timeout_ms": 1000 * max(serving.patience, _MIN_MEMBER_TIMEOUT_SECONDS),
        "queue_rows": serving.queue_rows or max(count_short_queue_rows(config), long_queue),
        "max_body_mib": max(serving.max_body_mib, Serving().max_body_mib),
        "max_connection_age_ms": None,
        "drain_ms": 0,
        "page": False,
        "tracing": None,
    }
    return config.model_copy(update={"serving": configure_shard_serving(serving).model_copy(update=changes)})


def _warn_about_unverified_members(runtime: RuntimeProcess) -> None:
    """Report the members to which the stored samples do not apply, since the runtime's own warnings are hidden."""
    cells = runtime.read_statistics()["cells"]
    unverified = [cell["name"] for cell in cells if cell.get("verification") == VerificationState.UNVERIFIED]
    for member in sorted({name.partition("@")[0] for name in unverified}):
        warn_once(
            f"member '{member}' is unverified: the stored samples do not apply to it; if it has changed, run "
            "`ensemblectl verify --write` again"
        )


class OfflineServer:
    """A runtime on a free loopback port. It stops on `close`, on garbage collection, and when this process ends.

    Attributes:
        spec: The ensemble.
        plan: The plan that is served.
        is_provisional: Whether the plan's times are estimates from quick profiles.
        model: The address and metadata for the client.
        request_rows: The size of a request, such that several fit the queue.
    """

    def __init__(
        self,
        manifest: Manifest,
        profiles: Sequence[Path],
        meanwhile: Callable[[], object] = lambda: None,
        *,
        make_plan: PlanManifest = plan_open_job,
        checks_samples: bool = True,
        shares_calls: bool = True,
    ) -> None:
        """Profile, plan and start the result of `read_offline_manifest`, call `meanwhile`, and wait for readiness."""
        planned = make_plan(manifest, profiles)
        prepared, self.plan = planned.prepared, planned.plan
        self.planned_rate = None if prepared.is_nominal else self.plan.throughput
        """Rows per second, if the members have been profiled."""
        self.is_provisional = prepared.is_provisional
        self.spec = prepared.ensemble.spec
        fetch_missing(members_to_load(prepared.ensemble, prepared.digests, self.plan))
        listen = Listen(host=_HOST, port=find_free_port(_HOST))
        config = local_runtime_config(prepared, self.plan, listen, is_binary=True)
        if not checks_samples:
            config = config.model_copy(update={"verification": None})
        log = LogForwarder(filter_log)
        try:
            runtime = RuntimeProcess(
                _configure_offline_serving(config),
                log=log.descriptor,
                tuning=planned.tuning,
                is_private=True,
                shares_calls=shares_calls,
            )
        except BaseException:
            log.close()
            raise
        self._stop = weakref.finalize(self, _stop_runtime, runtime, log)
        try:
            meanwhile()
            runtime.wait_until_ready()
            # With side effects, a member on its own method stays unverified, whatever the samples are.
            if config.verification is not None and not has_side_effects(config):
                _warn_about_unverified_members(runtime)
            self.model = discover_model(runtime.url, config.name)
            self.request_rows = max(1, self.model.max_rows // 4)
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


def _stop_runtime(runtime: RuntimeProcess, log: LogForwarder) -> None:
    runtime.stop()
    log.close()
