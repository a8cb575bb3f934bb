"""Creates the Job that scores a dataset on a cluster, and follows its progress in the logs of its pods."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from ensemble_operator.api.common_metadata import EnsembleDefaults
from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.inventory.gpu_labels import GPU
from ensemble_operator.inventory.usage import CONTAINER
from ensemble_operator.manifests.labels import CONFIG
from ensemble_operator.manifests.profiling import RowSize, select_profiles
from ensemble_operator.manifests.settings import USER, NetworkSettings, PodSettings
from ensemble_runtime.errors import DataError, EnsembleError
from ensemblectl.clients.cluster import Cluster, KubeObject, connect
from ensemblectl.errors import ClusterConfigError, ServerRefusedError, ServerUnreachableError
from ensemblectl.running.score.job import (
    JobOptions,
    build_job_claim_template,
    build_scoring_job,
    count_job_gpus,
)
from ensemblectl.running.score.parts import PROGRESS_PREFIX
from ensemblectl.util.manifests.files import read_manifest, read_profiles
from ensemblectl.util.messages import note, note_if_no_tty, progress, warn

_INDEX = "batch.kubernetes.io/job-completion-index"
_MAX_FAILED_POLLS = 60
_NVIDIA_DRA = "gpu.nvidia.com"
"""The name of NVIDIA's DRA driver, and of its DeviceClass for whole GPUs."""


@dataclass(frozen=True)
class ClusterOptions:
    """The options of `ensemblectl score --cluster`."""

    job: JobOptions
    context: str | None = None
    namespace: str | None = None
    dry_run: bool = False


@dataclass(frozen=True)
class ScoringJob:
    """The Kubernetes objects that score a dataset."""

    job: KubeObject
    claim_template: KubeObject | None
    out: str
    cluster: Cluster | None
    """None only in a dry run, if the cluster is unreachable."""

    @property
    def objects(self) -> list[KubeObject]:
        """The objects in the order of their creation."""
        return [self.job] if self.claim_template is None else [self.claim_template, self.job]

    def run(self) -> dict[str, Any]:
        """Create the Job or join the running one, wait for its end, and return a summary as plain data.

        Raises:
            EnsembleError: The Job cannot be created, or it failed.
        """
        assert self.cluster is not None
        if self.claim_template is not None:
            self.cluster.ensure_claim_template(self.claim_template)
        name = self.job["metadata"]["name"]
        try:
            rows, errors = _follow(self.cluster, _submit(self.cluster, self.job))
        except KeyboardInterrupt:
            delete = f"kubectl delete job -n {self.cluster.namespace} {name}"
            note(f"the Job keeps running; repeat the command to follow it, or: {delete}")
            raise
        error_file = f"{self.out.rstrip('/')}/_errors.jsonl"
        if not rows:
            raise DataError(f"no row could be scored; the reasons are in {error_file}")
        summary = {"out": self.out, "rows": rows, "badRows": errors, "job": name}
        if errors:
            summary["errorFile"] = error_file
        return summary


def prepare_job(
    file: Path,
    arguments: Sequence[str],
    data: Sequence[str],
    out: str,
    profiles: Sequence[Path],
    options: ClusterOptions,
) -> ScoringJob:
    """Build the Job from a manifest and the cluster's settings. `arguments` are passed on to the pods.

    Raises:
        EnsembleError: The manifest is invalid, or the cluster is unreachable.
    """
    manifest = read_manifest(file)
    ensemble = manifest.ensemble
    image = options.job.image or ensemble.spec.placement.image
    documents = [*manifest.profiles, *chain.from_iterable(map(read_profiles, profiles))]
    namespace = options.namespace or _get_stated_namespace(ensemble)
    settings = PodSettings(image or "", image or "")
    job_options = options.job
    cluster = None
    try:
        cluster = connect(options.context, namespace)
        documents = [*_list_profiles(cluster, ensemble.spec), *documents]
        settings = _read_settings(cluster, image)
        namespace = cluster.namespace
        if job_options.device_class is None and count_job_gpus(ensemble.spec, job_options):
            job_options = replace(job_options, device_class=_detect_device_class(cluster))
    except (ClusterConfigError, ServerUnreachableError) as error:
        if not (options.dry_run and image):
            raise
        warn(f"the Job lacks the cluster's ModelProfiles and settings: {error}")

    job = build_scoring_job(ensemble, documents, data, out, arguments, job_options, settings)
    prepared = ScoringJob(job, build_job_claim_template(ensemble.spec, job_options), out, cluster)
    if namespace:
        for body in prepared.objects:
            body["metadata"]["namespace"] = namespace
    return prepared


def _get_stated_namespace(ensemble: InferenceEnsemble) -> str | None:
    return ensemble.metadata.namespace if "namespace" in ensemble.metadata.model_fields_set else None


def _detect_device_class(cluster: Cluster) -> str | None:
    """Return NVIDIA's DeviceClass if the cluster offers its GPUs only through DRA."""
    try:
        if not any(part["spec"]["driver"] == _NVIDIA_DRA for part in cluster.slices()):
            return None
        if any(node["status"].get("allocatable", {}).get(GPU, "0") != "0" for node in cluster.nodes()):
            return None
        if any(one["spec"].get("extendedResourceName") == GPU for one in cluster.device_classes()):
            return None
    except ServerRefusedError:
        note(f"cannot read how the cluster offers GPUs, so the pods request {GPU}; with DRA, pass --device-class")
        return None
    note(f"no node offers {GPU}, so the pods claim their GPUs from the DeviceClass {_NVIDIA_DRA}")
    return _NVIDIA_DRA


def _list_profiles(cluster: Cluster, spec: EnsembleSpec) -> tuple[ModelProfile, ...]:
    """Return the namespace's profiles that may apply. Only the pod knows the digest of an unpinned model."""
    digests, found = {member.digest for member in spec.members}, []
    try:
        for body in cluster.profiles():
            if None in digests or body["spec"]["model"]["sha256"] in digests:
                with suppress(ValidationError):  # written by a later release
                    found.append(ModelProfile.model_validate(body))
    except ServerRefusedError as error:
        warn(f"cannot list ModelProfiles, so the pods profile the members: {error}")
    return select_profiles(found, RowSize(spec.row_bytes))


def _read_settings(cluster: Cluster, image: str | None) -> PodSettings:
    """Read the images and pod settings from the Deployment of the operator that manages the namespace."""
    with suppress(ServerRefusedError):
        for deployment in cluster.deployments("app.kubernetes.io/name=ensemble-operator"):
            variables = deployment["spec"]["template"]["spec"]["containers"][0].get("env") or ()
            env = {x["name"].removeprefix("ENSEMBLES_"): x.get("value", "") for x in variables}
            watched = env.get("NAMESPACE") or env.get("WATCH_NAMESPACES") or cluster.namespace
            if cluster.namespace in watched.split(",") and "RUNTIME_IMAGE_FULL" in env:
                return PodSettings(
                    env["RUNTIME_IMAGE_ONNX"],
                    env["RUNTIME_IMAGE_FULL"],
                    env.get("IMAGE_PULL_POLICY") or "IfNotPresent",
                    model_cache_claim=env.get("MODEL_CACHE_CLAIM") or None,
                    model_cache_mib=int(env.get("MODEL_CACHE_MIB") or 0),
                    user=None if env.get("USER_IDS") == "Assigned" else USER,
                    platforms=tuple(env.get("RUNTIME_PLATFORMS", "").replace(",", " ").split()),
                    defaults=EnsembleDefaults.model_validate_json(env.get("ENSEMBLE_DEFAULTS") or "{}", extra="ignore"),
                    network=NetworkSettings(
                        ca_certificates=env.get("RUNTIME_CA_CERTIFICATES", ""),
                        http_proxy=env.get("RUNTIME_HTTP_PROXY", ""),
                        https_proxy=env.get("RUNTIME_HTTPS_PROXY", ""),
                        no_proxy=env.get("RUNTIME_NO_PROXY", ""),
                    ),
                )
    if image is None:
        raise ClusterConfigError("cannot read the runtime image from the operator's Deployment; pass --image")
    note("cannot read the operator's Deployment, so the Job gets no certificate authority or proxy from the chart")
    return PodSettings(image, image)


def _get_outcome(job: KubeObject) -> KubeObject | None:
    conditions = job.get("status", {}).get("conditions") or ()
    return next((x for x in conditions if x["type"] in ("Complete", "Failed") and x["status"] == "True"), None)


def _submit(cluster: Cluster, job: KubeObject) -> KubeObject:
    """Return the same Job if it is running, and otherwise create it. A new Job resumes from the committed parts."""
    name = job["metadata"]["name"]
    if (existing := cluster.job(name)) and _get_outcome(existing) is None:
        if existing["metadata"].get("annotations", {}).get(CONFIG) != job["metadata"]["annotations"][CONFIG]:
            raise ServerRefusedError(
                f"Job {name} is writing to the same --out with other settings; wait for it, or: "
                f"kubectl delete job -n {cluster.namespace} {name}"
            )
        note(f"following Job {name}, which is already running")
        return existing
    if existing:
        cluster.delete_job(existing)
    created = cluster.create_job(job)
    note(f"created Job {name} in namespace {cluster.namespace}")
    return created


def _follow(cluster: Cluster, job: KubeObject) -> tuple[int, int]:
    """Show the progress until the Job ends, and return the numbers of scored and bad rows."""
    name, uid, count = job["metadata"]["name"], job["metadata"]["uid"], job["spec"]["completions"]
    reports: dict[str, dict[str, int]] = {}
    ended: set[str] = set()
    note_once, failures, shown = cache(note), 0, -1
    first: tuple[float, int, int] | None = None
    with progress() as bar:
        task = bar.add_task("scoring", total=None, detail="waiting for pods")
        while True:
            try:
                if (job := cluster.job(name)).get("metadata", {}).get("uid") != uid:
                    raise EnsembleError(f"Job {name} was deleted; repeat the command to resume")
                pods = cluster.pods(f"batch.kubernetes.io/controller-uid={uid}")
                for pod in sorted(pods, key=lambda pod: pod["metadata"]["creationTimestamp"]):
                    metadata, phase = pod["metadata"], pod["status"].get("phase")
                    if problem := _describe_problem(pod):
                        note_once(f"pod {metadata['name']}: {problem}")
                    if phase != "Pending" and metadata["name"] not in ended and "deletionTimestamp" not in metadata:
                        found = _read_reports(cluster, metadata["name"])
                        reports.update((metadata["annotations"][_INDEX], report) for report in found)
                        ended |= {metadata["name"]} if phase == "Failed" or (phase == "Succeeded" and found) else set()
                if not pods and _get_outcome(job) is None:
                    waiting = "it is waiting in its queue" if job["spec"].get("suspend") else ""
                    for message in filter(None, (waiting, *cluster.warnings(uid))):
                        note_once(f"Job {name}: {message}")
            except (ServerUnreachableError, ServerRefusedError) as error:
                if (failures := failures + 1) > _MAX_FAILED_POLLS:
                    raise
                note_once(f"warning: {error}; retrying")
                time.sleep(2)
                continue
            failures, total = 0, max((report["total"] for report in reports.values()), default=0)
            rows, done = (sum(report[key] for report in reports.values()) for key in ("rows", "weight"))
            if outcome := _get_outcome(job):
                break
            if reports:
                detail = f"{rows:,} rows, {job['status'].get('succeeded', 0)} of {count} pods done"
                if first is None or len(reports) != first[2]:
                    first = (time.monotonic(), rows, len(reports))  # a pod's first report includes earlier runs
                elif rows > first[1]:
                    rate = (rows - first[1]) / (time.monotonic() - first[0])
                    detail += f", {rate:,.0f} rows/s, about {rows / rate * (total - done) / done:,.0f} s left"
                bar.update(task, completed=done, total=total, detail=detail)
                if shown != (shown := 20 * done // max(1, total)):
                    note_if_no_tty(detail)
            time.sleep(max(1, count / 10))
    if outcome["type"] == "Failed":
        failure = EnsembleError(f"Job {name} failed: {outcome.get('message')}; repeat the command to resume")
        codes = (state["exitCode"] for pod in pods for state in _list_states(pod, "terminated"))
        failure.exit_code = next((code for code in codes if 64 <= code < 128), 1)
        raise failure
    if complete := next((report for report in reports.values() if "allRows" in report), None):
        return complete["allRows"], complete["allErrors"]
    raise EnsembleError(f"Job {name} is complete, but no pod log confirms all rows; repeat the command to check")


def _read_reports(cluster: Cluster, pod: str) -> list[dict[str, int]]:
    with suppress(
        ServerRefusedError, ServerUnreachableError, ValueError
    ):  # the node is gone, or the last line is incomplete
        lines = cluster.log(pod, CONTAINER, 50).splitlines()
        return [json.loads(x.removeprefix(PROGRESS_PREFIX)) for x in lines if x.startswith(PROGRESS_PREFIX)]
    return []


def _list_states(pod: KubeObject, kind: str) -> list[KubeObject]:
    statuses = (*pod["status"].get("initContainerStatuses", ()), *pod["status"].get("containerStatuses", ()))
    return [status["state"][kind] for status in statuses if kind in status.get("state", {})]


def _describe_problem(pod: KubeObject) -> str | None:
    """Return the reason why a pod failed or cannot start."""
    for condition in pod["status"].get("conditions", ()):
        if (condition["type"], condition["status"]) in (("PodScheduled", "False"), ("DisruptionTarget", "True")):
            return str(condition.get("message") or condition.get("reason"))
    for state in _list_states(pod, "terminated"):
        if state["exitCode"]:
            lines = [x for x in state.get("message", "").splitlines() if not x.startswith(PROGRESS_PREFIX)]
            if state.get("reason") == "OOMKilled":
                return "out of memory; raise --memory-mib"
            return f"exit code {state['exitCode']}" + (f": {lines[-1]}" if lines and state["exitCode"] < 128 else "")
    return next((state["message"] for state in _list_states(pod, "waiting") if state.get("message")), None)
