"""The chart as Helm renders it, without a cluster."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from ensemble_operator.api.placement import Placement
from ensemble_operator.controller.scheduler.tenant_policy import TenantPolicy
from ensemble_operator.controller.settings import Settings, env_var_name
from ensemble_operator.inventory.static import parse_static_inventory
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.services import build_network_policies
from support.chart_values import EVERYTHING, ROOT, STATED, VALUES, documented, of_kind
from support.releases import PREVIOUS_RELEASE, extract_release
from support.sample_plans import make_ensemble
from support.testbed.helm import CHART, Helm, HelmError

POOLS = [{"name": "l4", "labels": {"pool": "l4"}, "cores": 8, "memoryMib": 16_384, "maxNodes": 4}]


@pytest.mark.parametrize("values", VALUES)
def test_values_of_the_docs_render(helm: Helm, values: dict[str, Any]) -> None:
    helm.lint(values)
    objects = helm.template(values)
    assert len(of_kind(objects, "Deployment")) == 1
    names = [(o["kind"], o["metadata"].get("namespace"), o["metadata"]["name"]) for o in objects]
    assert len(names) == len(set(names))


def test_the_docs_show_values() -> None:
    assert len(list(documented())) >= 4


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"replicas": 2}, "replicas"),
        ({"image": {"tga": "1"}}, "tga"),
        ({"settings": {"resyncSeconds": 1}}, "resyncSeconds"),
        ({"settings": {"logLevel": "info"}}, "logLevel"),
        ({"scope": "cluster"}, "scope"),
        ({"image": {"digest": "sha256:abc"}}, "digest"),
        ({"metrics": {"serviceMonitor": {"interval": "soon"}}}, "interval"),
        ({"inventory": {"static": [{"nam": "x"}]}}, "nam"),
        ({"scope": "Namespace"}, "inventory.static"),
        ({"inventory": {"static": STATED, "existingConfigMap": "mine"}}, "exclude each other"),
        ({"inventory": {"pools": POOLS, "existingConfigMap": "mine"}}, "exclude each other"),
        ({"scope": "Namespace", "inventory": {"static": STATED, "pools": POOLS}}, "inventory.pools"),
        ({"inventory": {"pools": [{**POOLS[0], "labels": {}}]}}, "labels"),
        ({"scope": "Namespace", "inventory": {"static": STATED}, "watchNamespaces": ["a"]}, "watchNamespaces"),
        ({"watchNamespaces": ["a,b"]}, "watchNamespaces"),
        ({"serviceAccount": {"create": False}}, "serviceAccount.name"),
    ],
)
def test_invalid_values_are_rejected_by_name(helm: Helm, values: dict[str, Any], named: str) -> None:
    with pytest.raises(HelmError, match=re.escape(named)):
        helm.template(values)


def test_every_default_is_in_the_schema_and_no_object_is_open() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())
    values = yaml.safe_load((CHART / "values.yaml").read_text())

    def compare(values: dict[str, Any], schema: dict[str, Any], path: str) -> None:
        assert set(values) == set(schema["properties"]), path
        assert schema["additionalProperties"] is (path == "values.global"), path  # which belongs to all charts
        for name, below in schema["properties"].items():
            if "properties" in below:
                compare(values[name], below, f"{path}.{name}")

    compare(values, schema, "values")


@pytest.mark.parametrize("values", [{}, EVERYTHING, {"scope": "Namespace", "inventory": {"static": STATED}}])
def test_environment_matches_operator_settings(helm: Helm, values: dict[str, Any]) -> None:
    (deployment,) = of_kind(helm.template(values), "Deployment")
    env = {e["name"]: e["value"] for e in deployment["spec"]["template"]["spec"]["containers"][0]["env"]}
    ours = {name: value for name, value in env.items() if name.startswith("ENSEMBLES_")}
    assert set(ours) == {env_var_name(name) for name in Settings.model_fields}
    settings = Settings.from_environment(ours)
    assert settings.namespace == ("ensembles" if values.get("scope") == "Namespace" else "")
    if not values:
        defaults = Settings(runtime_image_onnx="x", runtime_image_full="x").model_dump()
        differing = {name for name, value in settings.model_dump().items() if value != defaults[name]}
        images = {"runtime_image_onnx", "runtime_image_full", "runtime_image_cuda12", "runtime_versions"}
        assert differing == {*images, "static_namespace", "installation", "eviction_webhook"}


def read_settings(helm: Helm, values: dict[str, Any]) -> Settings:
    (deployment,) = of_kind(helm.template(values), "Deployment")
    variables = deployment["spec"]["template"]["spec"]["containers"][0]["env"]
    return Settings.from_environment({variable["name"]: variable["value"] for variable in variables})


def test_values_of_the_previous_release_allow_tenants_nothing_new(helm: Helm, tmp_path: Path) -> None:
    values = yaml.safe_load((extract_release(PREVIOUS_RELEASE, tmp_path) / "charts/ensembles/values.yaml").read_text())
    values["customCodeNamespaces"] = ["automl"]
    values["placementPolicy"]["secrets"] = ["licence"]
    policy = TenantPolicy.from_settings(read_settings(helm, values))
    assert policy == TenantPolicy(custom_code_namespaces=("automl",), secrets=("licence",))


def test_defaults_and_secret_namespaces_reach_the_operator(helm: Helm) -> None:
    defaults = {"labels": {"team": "all"}, "tolerations": [{"key": "dedicated", "operator": "Exists"}]}
    settings = read_settings(helm, {"ensembleDefaults": defaults, "placementPolicy": {"secretNamespaces": ["a", "b*"]}})
    assert TenantPolicy.from_settings(settings).secret_namespaces == ("a", "b*")
    assert settings.defaults.labels == {"team": "all"}
    assert settings.defaults.apply(Placement()) == Placement(tolerations=defaults["tolerations"])


def test_settings_for_drains_and_volumes_reach_the_operator(helm: Helm) -> None:
    values = {
        "replicaCount": 2,
        "evictionWebhook": {"maxHoldSeconds": 0},
        "ensembleDefaults": {"gpuRuntimeClassName": "nvidia"},
        "placementPolicy": {"csiDrivers": ["secrets-store.csi.k8s.io"]},
    }
    settings = read_settings(helm, values)
    assert (settings.has_standby, settings.max_eviction_hold_seconds) == (True, 0)
    assert settings.defaults.apply(Placement(), has_gpus=True).runtime_class_name == "nvidia"
    assert TenantPolicy.from_settings(settings).csi_drivers == ("secrets-store.csi.k8s.io",)


@pytest.mark.parametrize(
    ("values", "permissions"),
    [
        ({}, {"ensembles": ["inferenceensembles", "pods"]}),
        ({"watchNamespaces": ["a"]}, {"a": ["inferenceensembles"], "ensembles": ["pods"]}),
        ({"watchNamespaces": ["a"], "evictionWebhook": {"enabled": False}}, {"a": ["inferenceensembles"]}),
    ],
)
def test_helm_test_may_read_the_state_of_the_webhook(
    helm: Helm, values: dict[str, Any], permissions: dict[str, list[str]]
) -> None:
    roles = [role for role in of_kind(helm.template(values), "Role") if role["metadata"]["name"].endswith("-test")]
    granted = {role["metadata"]["namespace"]: [rule["resources"][0] for rule in role["rules"]] for role in roles}
    assert granted == permissions


def test_parent_chart_may_pass_unrelated_values(helm: Helm, tmp_path: Path) -> None:
    """An umbrella chart, with a condition, and a `global` as other charts of it read it."""
    chart = tmp_path / "umbrella"
    (chart / "charts").mkdir(parents=True)
    shutil.copytree(CHART, chart / "charts" / "ensembles")
    about = {"apiVersion": "v2", "name": "umbrella", "version": "1.0.0"}
    parts = {"dependencies": [{"name": "ensembles", "version": "*", "condition": "ensembles.enabled"}]}
    (chart / "Chart.yaml").write_text(yaml.safe_dump(about | parts))
    shared = {"storageClass": "fast", "imageRegistry": "registry.example.com", "imagePullSecrets": [{"name": "pull"}]}
    values = {"global": shared, "ensembles": {"enabled": True}}
    (chart / "values.yaml").write_text(yaml.safe_dump(values))

    objects = [o for o in yaml.safe_load_all(helm("template", "all", str(chart))) if o]
    (deployment,) = of_kind(objects, "Deployment")
    spec = deployment["spec"]["template"]["spec"]
    assert spec["imagePullSecrets"] == [{"name": "pull"}]
    assert spec["containers"][0]["image"].startswith("registry.example.com/")
    assert not helm("template", "all", str(chart), "--set", "ensembles.enabled=false").strip()


def test_openshift_gives_pods_their_users(helm: Helm) -> None:
    ids = {"runAsUser", "runAsGroup", "fsGroup"}

    def said(*arguments: str) -> tuple[set[str], str]:
        objects = [o for o in yaml.safe_load_all(helm("template", "ens", str(CHART), *arguments)) if o]
        (deployment,) = of_kind(objects, "Deployment")
        spec = deployment["spec"]["template"]["spec"]
        env = {e["name"]: e["value"] for e in spec["containers"][0]["env"]}
        assert spec["securityContext"]["runAsNonRoot"] is True
        return ids & set(spec["securityContext"]), env["ENSEMBLES_USER_IDS"]

    assert said() == (ids, "Fixed")
    assert said("--api-versions", "security.openshift.io/v1") == (set(), "Assigned")
    assert said("--set", "userIds=Assigned") == (set(), "Assigned")
    assert said("--api-versions", "security.openshift.io/v1", "--set", "userIds=Fixed") == (ids, "Fixed")


def test_the_operators_network_policy_knows_the_ports_of_other_platforms(helm: Helm) -> None:
    def ports(values: dict[str, Any]) -> list[set[int]]:
        (policy,) = of_kind(helm.template({"networkPolicy": {"enabled": True, **values}}), "NetworkPolicy")
        return [{p["port"] for p in rule["ports"]} for rule in policy["spec"]["egress"]]

    names, server, pods = ports({})
    assert {53, 5353} <= names and {443, 6443, 8443} <= server and pods == {8000, "metrics", 15008}
    assert ports({"dnsPorts": [1053], "apiServerPorts": [16443]})[:2] == [{1053}, {16443}]


def test_ensembles_policies_always_admit_the_operator_and_never_everyone(helm: Helm) -> None:
    values = {"networkPolicy": {"ensembles": {"enabled": True, "clientsFrom": []}}}
    (deployment,) = of_kind(helm.template(values), "Deployment")
    env = {e["name"]: e["value"] for e in deployment["spec"]["template"]["spec"]["containers"][0]["env"]}
    peers = Settings.from_environment(env).network_peers
    assert peers is not None

    clients, monitors = build_network_policies(Owner.of(make_ensemble(), "uid"), peers)

    assert "ingress" not in clients["spec"]
    operator, _helm_test = monitors["spec"]["ingress"][0]["from"]
    namespace = {"matchLabels": {"kubernetes.io/metadata.name": deployment["metadata"]["namespace"]}}
    assert operator == {"namespaceSelector": namespace, "podSelector": deployment["spec"]["selector"]}


def test_images_by_registry_tag_and_digest(helm: Helm) -> None:
    (deployment,) = of_kind(helm.template(EVERYTHING), "Deployment")
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    env = {e["name"]: e["value"] for e in container["env"]}
    assert container["image"] == f"registry.example.com/ensemble-operator@sha256:{'0' * 64}"
    assert env["ENSEMBLES_RUNTIME_IMAGE_ONNX"] == f"registry.example.com/ensemble-runtime:{version}-onnx"
    assert env["ENSEMBLES_RUNTIME_IMAGE_FULL"] == f"registry.example.com/ensemble-runtime:{version}-full"
    assert env["ENSEMBLES_RUNTIME_IMAGE_CUDA12"] == f"registry.example.com/ensemble-runtime:{version}-cuda12"


def test_operator_leaves_lost_node_within_30_seconds(helm: Helm) -> None:
    (deployment,) = of_kind(helm.template(), "Deployment")
    tolerated = deployment["spec"]["template"]["spec"]["tolerations"]
    assert {t["key"].rpartition("/")[2]: t["tolerationSeconds"] for t in tolerated} == {
        "unreachable": 30,
        "not-ready": 30,
    }


def test_the_crds_are_those_of_the_models(helm: Helm) -> None:
    for source in sorted((ROOT / "crds").glob("*.yaml")):
        assert (CHART / "files" / "crds" / source.name).read_text() == source.read_text(), "run `make crds`"
    rendered = of_kind(helm.template(), "CustomResourceDefinition")
    for crd in rendered:
        assert crd["metadata"].pop("annotations") == {
            "helm.sh/resource-policy": "keep",
            "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
        }
        del crd["metadata"]["labels"]
    by_name = {crd["metadata"]["name"]: crd for crd in rendered}
    sources = [yaml.safe_load(path.read_text()) for path in (ROOT / "crds").glob("*.yaml")]
    assert by_name == {crd["metadata"]["name"]: crd for crd in sources}
    loose = of_kind(helm.template({"crds": {"keep": False}}), "CustomResourceDefinition")
    assert len(loose) == 2 and not any("annotations" in crd["metadata"] for crd in loose)
    assert not of_kind(helm.template({"crds": {"install": False}}), "CustomResourceDefinition")


def test_namespaced_install_has_no_cluster_scoped_objects(helm: Helm) -> None:
    values = {"scope": "Namespace", "inventory": {"static": STATED}, "crds": {"install": False}}
    objects = helm.template(values)
    assert not of_kind(objects, "ClusterRole") and not of_kind(objects, "ClusterRoleBinding")
    assert {o["metadata"]["namespace"] for o in objects} == {"ensembles"}
    (stated,) = (o for o in of_kind(objects, "ConfigMap") if o["metadata"]["name"].endswith("-inventory"))
    assert stated["metadata"]["labels"]["app.kubernetes.io/part-of"] == "ensembles"  # the operator watches only those
    assert set(parse_static_inventory(stated["data"]).nodes) == {"node-1"}


def test_watched_namespaces_are_the_only_writable_ones(helm: Helm) -> None:
    objects = helm.template({"watchNamespaces": ["a", "123"], "inventory": {"pools": POOLS}})
    roles = {(o["metadata"].get("namespace"), o["metadata"]["name"]): o["rules"] for o in objects if "rules" in o}
    bindings = [o for o in objects if "subjects" in o and o["subjects"][0]["name"] == "ens-ensembles"]
    writable = {
        (binding["metadata"].get("namespace"), *rule.get("resourceNames", ()))
        for binding in bindings
        for rule in roles[binding["metadata"].get("namespace"), binding["roleRef"]["name"]]
        if set(rule["verbs"]) - {"list", "watch"} and rule["resources"] != ["leases"]
    }
    webhook = {(None, "ens-ensembles-evictions"), ("ensembles",)}  # its certificate, and the leader's label
    assert writable == {("a",), ("123",), ("ensembles", "ens-ensembles-inventory-learnt"), *webhook}
    assert roles["ensembles", "ens-ensembles-leader"] == [
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["patch"]}
    ]
    (configuration,) = of_kind(objects, "ValidatingWebhookConfiguration")
    (selector,) = configuration["webhooks"][0]["namespaceSelector"]["matchExpressions"]
    assert (selector["operator"], selector["values"]) == ("In", ["a", "123", "ensembles"])


def test_disabled_eviction_webhook_has_no_objects_and_no_permissions(helm: Helm) -> None:
    text = yaml.safe_dump(helm.template({"evictionWebhook": {"enabled": False}, "watchNamespaces": ["a"]}))
    assert "-evictions" not in text and "-leader" not in text


def test_standby_replica_can_be_drained_and_updated_in_turn(helm: Helm) -> None:
    objects = helm.template({"replicaCount": 2, "podDisruptionBudget": {"enabled": True}})
    (deployment,), (budget,) = of_kind(objects, "Deployment"), of_kind(objects, "PodDisruptionBudget")
    assert (deployment["spec"]["replicas"], deployment["spec"]["strategy"]["type"]) == (2, "RollingUpdate")
    assert budget["spec"]["maxUnavailable"] == 1


def test_pools_reach_the_operator_as_they_are_stated(helm: Helm) -> None:
    objects = helm.template({"inventory": {"pools": POOLS}})
    (stated,) = (o for o in of_kind(objects, "ConfigMap") if o["metadata"]["name"].endswith("-inventory"))
    (pool,) = parse_static_inventory(stated["data"]).pools
    assert pool.model_dump(by_alias=True, exclude_defaults=True) == POOLS[0]


def test_promtool_accepts_alerts(helm: Helm, promtool: Path, tmp_path: Path) -> None:
    (rule,) = of_kind(helm.template(EVERYTHING), "PrometheusRule")
    rendered = tmp_path / "rules.yaml"
    rendered.write_text(yaml.safe_dump(rule["spec"]))
    subprocess.run([promtool, "check", "rules", "--lint=all", "--lint-fatal", rendered], check=True, timeout=60)
    tests = tmp_path / "tests.yaml"
    tests.write_text((Path(__file__).parent / "alerts_test.yaml").read_text())
    subprocess.run([promtool, "test", "rules", tests], check=True, timeout=60)


def test_dashboards_are_complete(helm: Helm) -> None:
    maps = of_kind(helm.template(EVERYTHING), "ConfigMap")
    found = [o for o in maps if "grafana_dashboard" in o["metadata"].get("labels", {})]
    boards = [json.loads(text) for o in found for text in o["data"].values()]
    assert {board["title"] for board in boards} == {"Ensembles", "Ensemble fleet", "Ensemble operator"}
    for board in boards:
        panels = board["panels"]
        assert len({panel["id"] for panel in panels}) == len(panels)
        cells = [
            (x, y)
            for panel in panels
            for x in range(panel["gridPos"]["x"], panel["gridPos"]["x"] + panel["gridPos"]["w"])
            for y in range(panel["gridPos"]["y"], panel["gridPos"]["y"] + panel["gridPos"]["h"])
        ]
        assert len(cells) == len(set(cells)), "panels overlap"
        assert all(x < 24 for x, _ in cells)


def test_metrics_of_a_pod_are_scraped_at_one_port(helm: Helm) -> None:
    """Pods with a separate metrics port have a label, by which the first endpoint leaves them to the second."""
    (monitor,) = of_kind(helm.template(EVERYTHING), "PodMonitor")
    first, second = monitor["spec"]["podMetricsEndpoints"]
    assert (first["port"], second["port"]) == ("http", "metrics")
    dropped, *common = first["relabelings"]
    assert dropped["action"] == "drop" and common == second["relabelings"]
    label = re.sub(r"[./-]", "_", labels.METRICS_PORT)
    assert dropped["sourceLabels"] == [f"__meta_kubernetes_pod_label_{label}"]
