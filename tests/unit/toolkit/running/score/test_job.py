"""The Job that `ensemblectl score --cluster --dry-run` prints."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.errors import ManifestError
from ensemblectl.cli.commands.score import score_on_cluster
from ensemblectl.errors import ClusterConfigError
from ensemblectl.running.score import cluster
from ensemblectl.running.score.job import JobOptions, build_scoring_job
from support.pod_security import violations
from support.testbed.models import CLASSIFIERS, ensemble, profile


def write_manifest(model: dict[str, Any] | None = None, **spec: Any) -> str:
    document = ensemble("https://models.example", "team", "blend", **spec)
    document["spec"]["members"][0]["model"] |= model or {}
    return yaml.safe_dump_all([document, profile(CLASSIFIERS[0], "team", seconds=1e-5)])


def build(text: str, data: str = "pvc://rows/*.csv", out: str = "pvc://scores/run", **options: Any) -> dict[str, Any]:
    manifest, settings = load_manifest(text, folder="/"), PodSettings("onnx", "full")
    arguments = ["--id=$(HOME)"]
    return build_scoring_job(
        manifest.ensemble, manifest.profiles, [data], out, arguments, JobOptions(**options), settings
    )


def test_pods_are_restricted_and_request_all_that_they_use() -> None:
    placement = {"priorityClassName": "high", "resources": {"limits": {"cpu": "64", "ephemeral-storage": "9Gi"}}}
    job = build(write_manifest(placement=placement), parallelism=8, cores=4)["spec"]
    pod = job["template"]["spec"]
    (container,) = pod["containers"]
    assert (job["completionMode"], job["completions"], job["parallelism"]) == ("Indexed", 8, 8)
    assert violations(pod) == [] and "priorityClassName" not in pod and pod["tolerations"] == []
    assert container["resources"]["limits"] == container["resources"]["requests"] | {"ephemeral-storage": "9Gi"}
    assert container["resources"]["limits"]["cpu"] == "4" and container["image"] == "onnx"
    assert {"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"} in container["env"]
    assert container["command"][3:] == [
        "--shard=$(JOB_COMPLETION_INDEX)/8",
        "--data=file:///mnt/claims/rows/*.csv",
        "--out=file:///mnt/claims/scores/run",
        "--id=$$(HOME)",
    ]
    claims = [volume["persistentVolumeClaim"] for volume in pod["volumes"] if "persistentVolumeClaim" in volume]
    assert {claim["claimName"]: claim["readOnly"] for claim in claims} == {"rows": True, "scores": False}
    ignored, _ = job["podFailurePolicy"]["rules"]
    assert (ignored["action"], ignored["onPodConditions"][0]["type"]) == ("Ignore", "DisruptionTarget")


def test_each_secret_reaches_one_container() -> None:
    pod = build(write_manifest({"secretName": "models"}), secret="data")["spec"]["template"]["spec"]
    secrets = {
        c["name"]: [x["secretRef"]["name"] for x in c.get("envFrom", ())]
        for c in pod["initContainers"] + pod["containers"]
    }
    assert secrets == {"fetch-0": [], "fetch-1": ["models"], "runtime": ["data"]}
    assert pod["automountServiceAccountToken"] is False


def test_pod_reads_the_same_ensemble_and_profiles() -> None:
    text = write_manifest({"uri": "pvc://models/a.onnx"})
    annotations = build(text)["spec"]["template"]["metadata"]["annotations"]
    found = load_manifest(annotations["ensembles.dev/ensemble.yaml"], folder="/")
    expected = load_manifest(text.replace("pvc://", "file:///mnt/claims/"), folder="/")
    assert found.ensemble.spec == expected.ensemble.spec
    assert [x.spec for x in found.profiles] == [x.spec for x in expected.profiles]
    assert len(json.loads(annotations["ensembles.dev/fetch-0.json"])["members"]) == 2


def test_queue_label_is_on_the_suspended_job_only() -> None:
    text = write_manifest(placement={"labels": {"kueue.x-k8s.io/queue-name": "serving", "team": "a"}})
    job = build(text, queue="batch")
    assert job["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "batch" and job["spec"]["suspend"]
    labels = job["spec"]["template"]["metadata"]["labels"]
    assert labels["team"] == "a" and not any(key.startswith(("kueue", "ensembles.dev")) for key in labels)
    assert "suspend" not in build(text)["spec"]


def test_gpu_ensemble_gets_a_whole_gpu() -> None:
    pod = build(write_manifest(devices={"kinds": ["GPU"]}, placement={"spot": "Only"}))["spec"]["template"]["spec"]
    assert (
        pod["containers"][0]["resources"]["limits"]["nvidia.com/gpu"] == "1" and pod["containers"][0]["image"] == "full"
    )
    terms = pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    for term in terms:
        sharing, *_, spot = term["matchExpressions"]
        assert "time-slicing" in sharing["values"] and (sharing["operator"], spot["operator"]) == ("NotIn", "In")


@pytest.mark.parametrize(
    ("text", "options", "field"),
    [
        (write_manifest(), {"data": "rows.csv"}, "--data"),
        (write_manifest(), {"out": "file:///tmp/scores"}, "--out"),
        (write_manifest(), {"out": "pvc:///scores"}, "--out"),
        (write_manifest(), {"gpus": 1}, "--gpus"),
        (write_manifest(devices={"kinds": ["GPU"]}), {"gpus": 0}, "--gpus"),
        (write_manifest({"uri": "file://./a.onnx"}), {"image": "runtime"}, "local files"),
        (write_manifest({"secretName": "models", "sha256": None}), {}, "sha256"),
        (
            write_manifest(
                outputs=[
                    {"name": "y", "datatype": "FP32", "shape": [1000], "classes": [f"{i:0250}x" for i in range(1000)]}
                ]
            ),
            {},
            "bytes",
        ),
    ],
    ids=range(8),
)
def test_job_that_cannot_work_is_rejected(text: str, options: dict[str, Any], field: str) -> None:
    with pytest.raises(ManifestError, match=field):
        build(text, **options)


def test_dry_run_without_a_cluster_needs_an_image(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(**job: Any) -> int:
        options = cluster.ClusterOptions(JobOptions(**job), context="no-such-context", dry_run=True)
        return score_on_cluster(file, [], ["s3://a/b"], "s3://a/c", [], options)

    monkeypatch.setattr("kubernetes.config.kube_config.KUBE_CONFIG_DEFAULT_LOCATION", str(tmp_path / "none"))
    (file := tmp_path / "ensemble.yaml").write_text(write_manifest())
    with pytest.raises(ClusterConfigError):
        run()
    assert run(image="runtime") == 0
    printed = capsys.readouterr()
    assert yaml.safe_load(printed.out)["metadata"]["namespace"] == "team" and "ModelProfiles" in printed.err
    assert "&id" not in printed.out and "ensemble.yaml: |" in printed.out


def test_device_class_replaces_the_gpu_request_with_a_claim(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def run(gpus: int) -> int:
        job = JobOptions(image="runtime", gpus=gpus, device_class="mig.nvidia.com")
        options = cluster.ClusterOptions(job, context="no-such-context", dry_run=True)
        return score_on_cluster(file, [], ["s3://a/b"], "s3://a/c", [], options)

    file = tmp_path / "ensemble.yaml"
    file.write_text(write_manifest(devices={"kinds": ["CPU", "GPU"]}))
    assert run(gpus=2) == 0
    template, job = yaml.safe_load_all(capsys.readouterr().out)
    pod = job["spec"]["template"]["spec"]
    (request,) = template["spec"]["spec"]["devices"]["requests"]
    assert request["exactly"] == {"deviceClassName": "mig.nvidia.com", "count": 2}
    assert pod["resourceClaims"][0]["resourceClaimTemplateName"] == template["metadata"]["name"]
    assert "nvidia.com/gpu" not in pod["containers"][0]["resources"]["limits"]

    with pytest.raises(ManifestError, match="--device-class"):
        run(gpus=0)
