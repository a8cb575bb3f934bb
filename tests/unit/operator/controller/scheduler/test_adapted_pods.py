"""The limits of `spec.placement`, the pods that it builds, and the nodes that the scheduler chooses for them."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
from pydantic import ValidationError

from ensemble_operator.api.common_metadata import EnsembleDefaults
from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.placement import Placement
from ensemble_operator.controller.decision import Decision
from ensemble_operator.controller.kube.client import KubeError
from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.controller.scheduler.demand import build_constraints
from ensemble_operator.controller.scheduler.tenant_policy import TenantPolicy
from ensemble_operator.controller.settings import Settings, SettingsError
from ensemble_operator.inventory.node import Node
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.revision import hash_version
from ensemble_operator.manifests.settings import NetworkSettings
from ensemble_runtime.errors import ManifestError
from ensemblectl.running.score.job import JobOptions, build_scoring_job
from support.sample_objects import IMAGES, Body, cluster_state, ensemble, make_object, node, profile
from support.sample_plans import DIGESTS, UID, cpu, make_ensemble, make_plan

SETTINGS = replace(IMAGES, network=NetworkSettings("PEM", "http://proxy", "http://proxy"))
MODELS = {
    "one": {"secretName": "reader", "sha256": DIGESTS["one"]},
    "two": {"uri": "pvc://models/two.onnx"},
}
SERVING = {
    "predictionLog": {"uri": "s3://logs/e", "secretName": "writer"},
    "tls": {"secretName": "tls"},
    "apiKeys": {"secretName": "keys"},
}
SECRETS_STORE = {"driver": "secrets-store.csi.k8s.io", "volumeAttributes": {"secretProviderClass": "vault"}}
TAINTED = {"spec": {"taints": [{"key": "nvidia.com/gpu", "effect": "NoSchedule"}]}}


def set_variable(name: str, **fields: object) -> Body:
    return {"env": [{"name": name, **fields}]}


def mount(*paths: str, **source: Body) -> Body:
    volume = {"name": "v", **(source or {"emptyDir": {}})}
    return {"volumes": [volume], "volumeMounts": [{"name": "v", "mountPath": path} for path in paths]}


def require(*expressions: Body) -> Body:
    terms = {"nodeSelectorTerms": [{"matchExpressions": expressions}]}
    return {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}}}


def adapt(placement: Body) -> InferenceEnsemble:
    return make_ensemble(models=MODELS, serving=SERVING, placement=placement)


def build_serving_pod(placement: Body) -> Body:
    plan = make_plan([cpu("cpu0")], {("cpu0", name): 8 for name in DIGESTS})
    return build_replica_objects(adapt(placement), UID, 0, plan, DIGESTS, SETTINGS)[-1]["spec"]


def list_containers(pod: Body) -> list[Body]:
    return [*pod["containers"], *pod["initContainers"]]


@pytest.mark.parametrize(
    ("placement", "message"),
    [
        (set_variable("Https_Proxy"), "reserved"),
        (set_variable("SSL_CERT_FILE"), "reserved"),
        (set_variable("CUDA_VISIBLE_DEVICES"), "reserved"),
        (set_variable("TZ=x"), "pattern"),
        (set_variable("TZ", valueFrom={}), "exactly one"),
        (set_variable("TZ", value="x", valueFrom={"fieldRef": {"fieldPath": "metadata.name"}}), "combined"),
        ({"env": [{"name": "TZ"}, {"name": "TZ"}]}, "distinct"),
        (mount("/data", hostPath={"path": "/data"}), "hostPath"),
        (mount("/data", projected={}), "projected"),
        (mount("/data", emptyDir={}, configMap={"name": "c"}), "exactly one"),
        (mount("/data/../usr/lib"), "pattern"),
        (mount("//tmp"), "pattern"),
        (mount("/mnt"), "reserved"),
        (mount("/tmp/.local"), "reserved"),
        (mount("/var/run/nvidia-container-devices/all"), "reserved"),
        (mount("/data", "/data/link"), "inside another mount"),
        (mount(), "not mounted"),
        ({"volumeMounts": [{"name": "token", "mountPath": "/data"}]}, "entry of `volumes`"),
        (require(), "empty term"),
        (require({"key": "k", "operator": "In"}), "at least one"),
        (require({"key": "k", "operator": "Gt", "values": ["x"]}), "one integer"),
        (require({"key": "k", "operator": "Exists", "values": ["x"]}), "no value"),
    ],
)
def test_invalid_placement_is_rejected(placement: Body, message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        Placement.model_validate(placement)


def test_all_our_variables_and_mounts_are_reserved() -> None:
    job = build_scoring_job(adapt({}), (), ["pvc://rows/in"], "pvc://rows/out", (), JobOptions(), SETTINGS)
    for pod in (build_serving_pod({}), job["spec"]["template"]["spec"]):
        (container,) = pod["containers"]
        overrides = [set_variable(variable["name"]) for variable in container["env"]]
        overrides += [mount(entry["mountPath"]) for entry in container["volumeMounts"]]
        for placement in overrides:
            with pytest.raises(ValidationError, match="reserved"):
                Placement.model_validate(placement)


@pytest.mark.parametrize(
    ("placement", "extension"),
    [
        (set_variable("LD_PRELOAD"), {"variables": ("LD_*",)}),
        (set_variable("PYTHONPATH"), {"custom_code_namespaces": ("team",)}),
        (mount("/database"), {"folders": ("/database",)}),
        (mount("/usr/local/nvidia/lib"), {"custom_code_namespaces": ("t*",)}),
        (mount("/data", secret={"secretName": "s"}), {"secrets": ("s",)}),
        (mount("/data", persistentVolumeClaim={"claimName": "books", "readOnly": False}), {"writable_claims": ("b*",)}),
        (mount("/mnt/keys", csi=SECRETS_STORE), {"csi_drivers": ("*.csi.k8s.io",)}),
        (set_variable("TZ", valueFrom={"secretKeyRef": {"name": "s", "key": "k"}}), {"secrets": ("s",)}),
        (set_variable("TZ", valueFrom={"secretKeyRef": {"name": "s", "key": "k"}}), {"secret_namespaces": ("te*",)}),
    ],
)
def test_only_the_administrator_extends_the_lists(placement: Body, extension: Body) -> None:
    spec = adapt(placement).spec
    for_others = TenantPolicy(custom_code_namespaces=("other",), secret_namespaces=("other",))
    assert for_others.find_violation("team", spec).reason == "PlacementNotAllowed"
    assert TenantPolicy(**extension).find_violation("team", spec) is None
    assert hash_version(spec, DIGESTS) != hash_version(adapt({}).spec, DIGESTS)


@pytest.mark.parametrize("secret", ["reader", "writer"])
def test_storage_secret_never_reaches_the_models(secret: str) -> None:
    spec = adapt(mount("/data", secret={"secretName": secret})).spec
    lenient = TenantPolicy(("*",), secrets=("*",), secret_namespaces=("*",))
    assert "storage Secret" in lenient.find_violation("team", spec).message


def test_secrets_and_code_are_allowed_separately() -> None:
    reference = {"secretKeyRef": {"name": "s", "key": "k"}}
    spec = adapt(set_variable("LD_PRELOAD", valueFrom=reference)).spec
    assert "env[0].name" in TenantPolicy(secret_namespaces=("team",)).find_violation("team", spec).message
    assert "secretNamespaces" in TenantPolicy(custom_code_namespaces=("team",)).find_violation("team", spec).message
    spec = adapt(mount("/data", persistentVolumeClaim={"claimName": "books", "readOnly": False})).spec
    assert "writableClaims" in TenantPolicy(custom_code_namespaces=("team",)).find_violation("team", spec).message


def test_csi_volume_needs_its_driver_and_its_secret_allowed() -> None:
    spec = adapt(mount("/data", csi=SECRETS_STORE | {"nodePublishSecretRef": {"name": "s"}})).spec
    policy = TenantPolicy(custom_code_namespaces=("team",), secrets=("s",), csi_drivers=(SECRETS_STORE["driver"],))
    assert policy.find_violation("team", spec) is None
    assert "csi.driver" in replace(policy, csi_drivers=("other",)).find_violation("team", spec).message
    assert "csi.nodePublishSecretRef" in replace(policy, secrets=()).find_violation("team", spec).message


@pytest.mark.parametrize(("stated", "is_read_only"), [({}, True), ({"readOnly": False}, False)])
def test_csi_volume_is_read_only_by_default(stated: Body, is_read_only: bool) -> None:
    pod = build_serving_pod(mount("/data", csi=SECRETS_STORE | stated))
    assert {"name": "user-v", "csi": SECRETS_STORE | {"readOnly": is_read_only}} in pod["volumes"]
    (mounted,) = (entry for entry in pod["containers"][0]["volumeMounts"] if entry["name"] == "user-v")
    assert mounted.get("readOnly", False) is is_read_only


def test_scoring_job_gets_the_common_metadata_and_the_defaults() -> None:
    defaults = EnsembleDefaults(labels={"team": "all", "site": "eu"}, runtime_class_name="nvidia")
    scored = make_ensemble(commonMetadata={"labels": {"team": "fraud", "kueue.x-k8s.io/queue-name": "serving"}})
    settings = replace(IMAGES, defaults=defaults)
    job = build_scoring_job(scored, (), ["s3://b/rows"], "s3://b/out", (), JobOptions(), settings)

    pod = job["spec"]["template"]
    assert pod["spec"]["runtimeClassName"] == "nvidia"
    for labels in (job["metadata"]["labels"], pod["metadata"]["labels"]):
        assert (labels["team"], labels["site"]) == ("fraud", "eu") and "kueue.x-k8s.io/queue-name" not in labels


def test_pickle_with_modules_is_custom_code_on_request() -> None:
    model = {"format": "SKLearn", "allowPickle": True, "modules": ["features.py"], "sha256": DIGESTS["one"]}
    spec = make_ensemble(models={"one": model}).spec
    assert TenantPolicy().find_violation("team", spec) is None
    strict = TenantPolicy(("automl",), allow_pickle=False)
    assert strict.find_violation("team", spec).reason == "CustomCodeNotAllowed"
    assert strict.find_violation("automl", spec) is None


def test_containers_with_a_secret_get_only_the_administrators_settings() -> None:
    pod = build_serving_pod(set_variable("AWS_ENDPOINT_URL", value="$(HTTPS_PROXY)") | mount("/data"))
    assert {"envFrom" in container for container in pod["initContainers"]} == {True, False}
    for container in list_containers(pod):
        names = [variable["name"] for variable in container["env"]]
        paths = [entry["mountPath"] for entry in container["volumeMounts"]]
        assert {"ENSEMBLES_CA_CERTIFICATES", "https_proxy", "NO_PROXY"} <= set(names)
        if "envFrom" in container:
            assert "AWS_ENDPOINT_URL" not in names and "/data" not in paths
        else:
            assert names[0] == "AWS_ENDPOINT_URL" and "/data" in paths


@pytest.mark.parametrize("claim", ["models", "other"])
def test_claim_is_listed_once_and_read_only(claim: str) -> None:
    pod = build_serving_pod(mount("/data", persistentVolumeClaim={"claimName": claim}))
    (volume,) = [entry for entry in pod["volumes"] if entry.get("persistentVolumeClaim", {}).get("claimName") == claim]
    assert {"name": volume["name"], "mountPath": "/data", "readOnly": True} in pod["containers"][0]["volumeMounts"]


def test_claim_is_writable_on_request_unless_it_holds_models() -> None:
    pod = build_serving_pod(mount("/data", persistentVolumeClaim={"claimName": "books", "readOnly": False}))
    (volume,) = [entry for entry in pod["volumes"] if entry.get("persistentVolumeClaim") == {"claimName": "books"}]
    assert {"name": volume["name"], "mountPath": "/data"} in pod["containers"][0]["volumeMounts"]
    with pytest.raises(ManifestError, match="holds models"):
        build_serving_pod(mount("/data", persistentVolumeClaim={"claimName": "models", "readOnly": False}))


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("CA_CERTIFICATES", "hidden", "certificates in pem"),
        ("CA_CERTIFICATES", "PRIVATE KEY hidden", "private key"),
        ("HTTPS_PROXY", "http://user:hidden/password@proxy", "HTTPS_PROXY"),
    ],
)
def test_invalid_network_setting_is_rejected_without_its_value(name: str, value: str, message: str) -> None:
    with pytest.raises(SettingsError, match=message) as raised:
        Settings.from_environment({f"ENSEMBLES_RUNTIME_{name}": value})
    assert "hidden" not in str(raised.value)


def test_api_error_that_quotes_a_pod_has_no_password() -> None:
    assert str(KubeError('denied: "http://user:hidden@proxy:3128"', 403)) == 'denied: "http://***@proxy:3128"'


@pytest.mark.parametrize(
    ("key", "operator", "pool", "matches"),
    [
        ("rack", "Gt", None, False),
        ("topology.kubernetes.io/zone", "In", None, False),
        ("topology.kubernetes.io/zone", "In", "pool", True),
        ("team", "In", "pool", False),
        ("team", "NotIn", "pool", True),
    ],
)
def test_affinity_of_existing_and_planned_nodes(key: str, operator: str, pool: str | None, matches: bool) -> None:
    constraints = build_constraints(adapt(require({"key": key, "operator": operator, "values": ["1"]})).spec)
    assert constraints.matches_affinity(Node("node", ready=True, labels={"rack": "text"}, pool=pool)) == matches


def decide(*bodies: Body) -> Decision:
    """Decide for a model that fits only on CPUs, whichever devices its ensemble allows."""
    profiles = profile(memory_mib=50_000), profile("cpu-1", 100)
    return Scheduler(0, {})(cluster_state(*profiles, *bodies), math.inf).ensembles["n", "digits"]


def list_nodes(decision: Decision) -> set[str]:
    return {device.node for plan in decision.placement.plans.values() for device in plan.devices}


@pytest.mark.parametrize("kinds", [["CPU"], ["GPU", "CPU"]])
def test_cpu_pod_needs_a_toleration_for_a_gpu_node(kinds: list[str]) -> None:
    gpus = node("a-gpus") | TAINTED
    body = ensemble(devices={"kinds": kinds}, replicas=2)
    assert list_nodes(decide(body, gpus, node("cpus", gpus=0))) == {"cpus"}
    assert "nvidia.com/gpu" in decide(body, gpus).shortage.message
    body["spec"]["placement"] = {"tolerations": [{"key": "nvidia.com/gpu", "operator": "Exists"}]}
    assert list_nodes(decide(body, gpus)) == {"a-gpus"}


@pytest.mark.parametrize("kinds", [["CPU"], ["GPU", "CPU"]])
@pytest.mark.parametrize("others", [[], [node("cpus", gpus=0)]])
def test_running_cpu_pod_stays_on_a_tainted_gpu_node(kinds: list[str], others: list[Body]) -> None:
    """Earlier releases placed pods there, and an upgrade must not restart them."""
    body = ensemble(devices={"kinds": kinds}) | {"apiVersion": "ensembles.dev/v1alpha1"}
    before = decide(body, node("gpus"))
    plan = before.placement.plans[0]
    parsed = InferenceEnsemble.model_validate(body)
    *_, pod = build_replica_objects(parsed, "uid-digits", 0, plan, before.rollout.digests, IMAGES)
    pod["metadata"] |= make_object("Pod", pod["metadata"]["name"])["metadata"]
    pod["spec"]["nodeName"] = "gpus"
    pod["status"] = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}

    assert decide(body, pod, node("gpus") | TAINTED, *others).placement.plans[0].digest == plan.digest
