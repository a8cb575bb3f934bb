"""The chart on a real API server: every object is accepted, its role is enough and no more, its CRDs outlive it.

No kubelet runs here: the operator is a process that has the ServiceAccount's token and the Deployment's environment.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.chart_values import EVERYTHING, VALUES, of_kind
from support.releases import RELEASE_10, extract_release
from support.testbed.binaries import provide
from support.testbed.helm import CHART, Helm, Object
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import Operator, Space, ensemble
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
# The first three are the Prometheus operator's; the test pod needs its ServiceAccount first, and has a test of its own.
NOT_TRIED = ("ServiceMonitor", "PodMonitor", "PrometheusRule", "Pod")
ACCOUNT = "ens-ensembles"


@pytest.fixture(scope="module")
def installer(kwok: Kwok, helm: Helm, tmp_path_factory: pytest.TempPathFactory) -> Helm:
    return Helm(provide(["helm"], print)["helm"], tmp_path_factory.mktemp("installer"), kwok.plane.kubeconfig())


@pytest.fixture(scope="module")
def nodes(kwok: Kwok) -> Iterator[list[str]]:
    names = kwok.add(gpu_node("chart-a", count=4))
    yield names
    kwok.remove(names)


def started(kwok: Kwok, installer: Helm, release_namespace: str, values: Mapping[str, Any]) -> Operator:
    """The operator as the chart's Deployment would start it."""
    (deployment,) = of_kind(installer.template(values, namespace=release_namespace), "Deployment")
    env = deployment["spec"]["template"]["spec"]["containers"][0]["env"]
    settings = {e["name"].removeprefix("ENSEMBLES_").lower(): e["value"] for e in env}
    token = kwok.plane.service_account(release_namespace, ACCOUNT)
    return Operator(kwok.plane, token=token, **settings | {"liveness_port": 0, "metrics_port": 0, "webhook_port": 0})


def uids(kwok: Kwok, objects: list[Object]) -> dict[str, str]:
    admin = kwok.plane.admin
    return {f"{o['kind']}/{o['metadata']['name']}": admin.get(admin.path(o))["metadata"]["uid"] for o in objects}


def kept(objects: list[Object]) -> list[Object]:
    """Return the objects that a release installs, without the hooks of `helm test`."""
    return [o for o in objects if "helm.sh/hook" not in o["metadata"].get("annotations", {})]


@pytest.mark.parametrize("values", VALUES)
def test_api_server_accepts_every_object(kwok: Kwok, helm: Helm, namespace: str, values: dict[str, Any]) -> None:
    if "watchNamespaces" in values:  # the chart's Roles need namespaces that exist
        values = values | {"watchNamespaces": [namespace]}
    objects = [o for o in helm.template(values, namespace=namespace) if o["kind"] not in NOT_TRIED]
    command = ("apply", "--server-side", "--force-conflicts", "--dry-run=server", "--validate=strict", "-f", "-")
    said = kwok.plane.kubectl(*command, manifests=objects, namespace=namespace)
    assert len(said.strip().splitlines()) == len(objects)


def test_the_operators_pod_is_allowed_where_security_is_restricted(kwok: Kwok, helm: Helm) -> None:
    namespace = kwok.plane.namespace(enforce="restricted")
    objects = helm.template(EVERYTHING, namespace=namespace)
    (deployment,) = of_kind(objects, "Deployment")
    (hook,) = of_kind(objects, "Pod")
    for account in (ACCOUNT, f"{ACCOUNT}-test"):
        kwok.plane.service_account(namespace, account)
    template = deployment["spec"]["template"]
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "operator", "namespace": namespace}}
    for found in (pod | {"spec": template["spec"]}, hook):
        kwok.plane.admin.create(found, dryRun="All")
    kwok.plane.admin.delete(f"/api/v1/namespaces/{namespace}")


def single(space: Space) -> bool:
    made = space.made("digits")
    return len(made["configmaps"]) == len(made["pods"]) == 1


def granted(objects: list[Object]) -> set[tuple[str, str]]:
    """(verb, resource) of the operator's roles."""
    rules = [rule for o in objects if o["kind"] in ("Role", "ClusterRole") for rule in o["rules"]]
    return {(verb, resource) for rule in rules for resource in rule["resources"] for verb in rule["verbs"]}


def test_role_grants_exactly_the_needed_permissions(
    kwok: Kwok, installer: Helm, nodes: list[str], namespace: str
) -> None:
    """The audit log covers an ensemble's whole lifecycle."""
    plane, values = kwok.plane, {"settings": {"debounceSeconds": 0.05, "resyncSeconds": 5}}
    release = plane.namespace()
    installer.install("ens", release, values)
    user, mark = f"system:serviceaccount:{release}:{ACCOUNT}", plane.mark()
    space = Space(plane, namespace)
    space.profiles("a", "b")
    with started(kwok, installer, release, values) as operator:
        space.apply("digits", replicas=2, devices={"kinds": ["GPU"], "max": 1})
        space.wait("digits")
        space.apply("digits", replicas=1, devices={"kinds": ["GPU"], "max": 1})
        wait_for(lambda: single(space), "one replica")
        before = space.made("digits")
        space.apply("digits", {"a": 2.0, "b": 1.0}, replicas=1, devices={"kinds": ["GPU"], "max": 1})
        wait_for(
            lambda: single(space) and space.made("digits") != before, "the new revision, and nothing left of the old"
        )
        space.apply("unmeasured", {"new": 1.0})
        wait_for(lambda: any("profile" in p["metadata"]["name"] for p in space.items("pods")), "a profiling pod")
        space.clear()
        operator.idle()
    asked = plane.requests(user, since=mark)
    assert not [request for request in asked if request.code == 403]
    used = {(request.verb, request.resource) for request in asked if "/" not in request.resource[:1]}
    role = granted([o for o in installer.template(values, namespace=release) if o["metadata"]["name"] == ACCOUNT])
    discovery = {("get", resource) for verb, resource in used if verb == "get"}
    assert used - discovery <= role
    # Server-side apply needs `create` as well as `patch`, but the log shows only the latter. The rest is needed rarely:
    # for a finished profiling pod, claimed GPUs, suspension, and deleting old revisions. Kubernetes before 1.36 has no
    # DeviceTaintRules.
    rare = {("create", r) for _, r in role} | {
        ("list", "events"),  # for a pod that does not start
        ("list", "devicetaintrules"),
        ("watch", "devicetaintrules"),
        ("patch", "modelprofiles"),
        ("patch", "resourceclaims"),
        ("delete", "resourceclaims"),  # never sent, but adding an owner needs it
        ("patch", "resourceclaimtemplates"),
        ("delete", "resourceclaimtemplates"),
        ("delete", "services"),
        ("delete", "controllerrevisions"),
        ("patch", "networkpolicies"),
        ("delete", "networkpolicies"),
    }
    assert role - used <= rare
    installer.uninstall("ens", release)


def test_namespaced_operator_stays_in_its_namespace(kwok: Kwok, installer: Helm, nodes: list[str]) -> None:
    plane = kwok.plane
    release = plane.namespace()
    gpus = {"type": "NVIDIA-A100-SXM4-40GB", "count": 4, "memoryMib": 40_960}
    stated = [{"name": nodes[0], "gpus": gpus, "cores": 8, "memoryMib": 32_768}]
    values = {"scope": "Namespace", "inventory": {"static": stated}, "settings": {"debounceSeconds": 0.05}}
    installer.install("ens", release, values)
    user, mark = f"system:serviceaccount:{release}:{ACCOUNT}", plane.mark()
    space = Space(plane, release)
    space.profiles("a", "b")
    with started(kwok, installer, release, values):
        space.apply("digits")
        space.wait("digits")
        space.clear()
    asked = plane.requests(user, since=mark)
    assert not [request for request in asked if request.code == 403]
    assert {request.namespace for request in asked if request.resource.startswith("pods")} == {release}
    installer.uninstall("ens", release)


@pytest.mark.slow
def test_operator_with_listed_namespaces_writes_only_there(kwok: Kwok, installer: Helm, nodes: list[str]) -> None:
    """It counts the GPUs of other namespaces' pods, and survives the loss of a listed namespace."""
    plane = kwok.plane
    release = plane.namespace()
    first, second, other = (Space(plane, plane.namespace()) for _ in range(3))
    values = {"watchNamespaces": [first.namespace, second.namespace], "settings": {"debounceSeconds": 0.05}}
    installer.install("ens", release, values)
    user, mark = f"system:serviceaccount:{release}:{ACCOUNT}", plane.mark()
    container = {"name": "c", "image": "c", "resources": {"limits": {"nvidia.com/gpu": "2"}}}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "batch", "namespace": other.namespace}}
    one = {"devices": {"kinds": ["GPU"], "max": 1}}
    with started(kwok, installer, release, values) as operator:
        operator.idle()
        plane.admin.create(pod | {"spec": {"containers": [container], "nodeName": nodes[0]}})
        for space in (other, first, second):
            space.profiles("a", "b")
            space.apply("digits", **one)
        for space in (first, second):
            space.wait("digits", seconds=30)
        second.apply("digits", **one, replicas=2)
        wait_for(lambda: second.condition("digits", "Planned")[1] == "DoesNotFit", "no GPU is left", 30)
        plane.admin.delete(plane.admin.path(pod))
        second.wait("digits", "UpToDate", seconds=30)
        assert not other.status("digits")
        asked = plane.requests(user, since=mark)
        assert not [request for request in asked if request.code == 403]
        writes = [request for request in asked if request.verb in ("patch", "create", "delete")]
        assert {request.namespace for request in writes if request.namespace} == {*values["watchNamespaces"]}
        cluster_scoped = {(request.resource, request.name) for request in writes if not request.namespace}
        assert cluster_scoped == {("validatingwebhookconfigurations", f"{ACCOUNT}-evictions")}

        second.clear()
        plane.admin.delete(f"/apis/rbac.authorization.k8s.io/v1/namespaces/{second.namespace}/rolebindings/{ACCOUNT}")
        wait_for(lambda: not operator.program.running(), "an exit, after which the kubelet restarts it", 60)
        operator.restart()
        first.apply("digits", **one, replicas=2)
        first.wait("digits", "UpToDate", seconds=60)
    for space in (first, second, other):
        space.clear()
    installer.uninstall("ens", release)


def test_an_upgrade_keeps_every_object_and_every_pod(
    kwok: Kwok, installer: Helm, nodes: list[str], namespace: str, tmp_path: Path
) -> None:
    plane, values = kwok.plane, {"settings": {"debounceSeconds": 0.05}}
    release = plane.namespace()
    older = tmp_path / "ensembles"
    shutil.copytree(CHART, older)
    chart = yaml.safe_load((older / "Chart.yaml").read_text())
    (older / "Chart.yaml").write_text(yaml.safe_dump(chart | {"version": "0.0.1", "appVersion": "0.0.1"}))
    installer.install("ens", release, values, chart=older)
    objects = kept(installer.template(values, namespace=release))
    before = uids(kwok, objects)
    space = Space(plane, namespace)
    space.profiles("a", "b")
    with started(kwok, installer, release, values):
        space.apply("digits")
        space.wait("digits")
    pods = {pod["metadata"]["uid"] for pod in space.pods("digits")}
    installer.install("ens", release, values)
    assert uids(kwok, objects) == before
    newer = values | {"runtime": {"onnx": {"tag": "newer"}, "full": {"tag": "newer"}}}
    installer.install("ens", release, newer)
    with started(kwok, installer, release, newer) as operator:
        operator.idle()
        assert {pod["metadata"]["uid"] for pod in space.pods("digits")} == pods
        space.clear()
    installer.uninstall("ens", release)


def test_upgrade_on_aks_does_not_conflict_with_its_admissions_enforcer(
    kwok: Kwok, installer: Helm, tmp_path: Path
) -> None:
    plane, release = kwok.plane, kwok.plane.namespace()
    name = f"{ACCOUNT}-evictions"
    path = f"/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/{name}"
    installer.install("ens", release, chart=extract_release(RELEASE_10, tmp_path) / "charts" / "ensembles")
    # AKS does this to each webhook without the annotation.
    (webhook,) = plane.admin.get(path)["webhooks"]
    not_managed = {"key": "kubernetes.azure.com/managedby", "operator": "NotIn", "values": ["aks"]}
    webhook["namespaceSelector"]["matchExpressions"].append(not_managed)
    patch = ("--field-manager=admissionsenforcer", "--patch", json.dumps({"webhooks": [webhook]}))
    plane.kubectl("patch", "validatingwebhookconfiguration", name, *patch)

    try:
        for _ in range(2):
            installer("upgrade", "ens", str(CHART), "--namespace", release, "--reset-then-reuse-values")
        assert plane.admin.get(path)["metadata"]["annotations"]["admissions.enforcer/disabled"] == "true"
    finally:
        installer.uninstall("ens", release)


def test_uninstalling_leaves_the_crds_and_says_so(kwok: Kwok, installer: Helm, namespace: str) -> None:
    plane = kwok.plane
    release = plane.namespace()
    said = installer.install("ens", release)
    assert "kubectl delete crd inferenceensembles.ensembles.dev modelprofiles.ensembles.dev" in said
    plane.admin.apply(ensemble("staying", namespace, suspend=True))
    said = installer.uninstall("ens", release)
    assert "inferenceensembles.ensembles.dev" in said
    assert "staying" in plane.kubectl("get", "ie", namespace=namespace)
    with pytest.raises(subprocess.CalledProcessError):
        plane.kubectl("get", "deployment", "ens-ensembles", namespace=release)


def crd(kwok: Kwok) -> Object:
    path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/inferenceensembles.ensembles.dev"
    found: Object = kwok.plane.admin.get(path)
    return found


def test_a_namespaced_release_leaves_the_crds_to_that_of_the_cluster(kwok: Kwok, installer: Helm) -> None:
    cluster, own = kwok.plane.namespace(), kwok.plane.namespace()
    installer.install("ens", cluster)
    values = {"scope": "Namespace", "inventory": {"static": [{"name": "node-1", "cores": 1, "memoryMib": 1024}]}}
    installer.install("mine", own, values)
    annotations = crd(kwok)["metadata"]["annotations"]
    assert annotations["meta.helm.sh/release-namespace"] == cluster
    installer.uninstall("mine", own)
    installer.uninstall("ens", cluster)


def test_documented_downgrade_keeps_newer_crds(kwok: Kwok, installer: Helm, tmp_path: Path) -> None:
    release, older = kwok.plane.namespace(), tmp_path / "ensembles"
    shutil.copytree(CHART, older)
    for file in (older / "files" / "crds").glob("*.yaml"):
        file.write_text(file.read_text().replace("description: ", "description: Older. ", 1))
    installer.install("ens", release, chart=older)
    installer.install("ens", release)
    newer = crd(kwok)["spec"]
    back = ("--reset-then-reuse-values", "--set", "crds.install=false")
    installer("upgrade", "ens", str(older), "--namespace", release, *back)
    assert crd(kwok)["spec"] == newer
    installer.uninstall("ens", release)


def test_aggregated_roles_grant_user_permissions(kwok: Kwok, installer: Helm, namespace: str) -> None:
    plane = kwok.plane
    release = plane.namespace()
    installer.install("ens", release)

    def may(role: str, verb: str, resource: str) -> bool:
        rules = plane.admin.get(f"/apis/rbac.authorization.k8s.io/v1/clusterroles/{role}")["rules"]
        return any(verb in r["verbs"] and resource in r.get("resources", ()) for r in rules)

    wait_for(lambda: may("view", "list", "inferenceensembles"), "the role view to know ensembles")
    wait_for(lambda: may("edit", "create", "inferenceensembles"), "the role edit to know ensembles")
    assert not may("view", "create", "inferenceensembles") and not may("view", "patch", "inferenceensembles")
    assert may("edit", "patch", "inferenceensembles/scale")
    assert not may("admin", "patch", "inferenceensembles/status")  # the operator's alone
    installer.uninstall("ens", release)
