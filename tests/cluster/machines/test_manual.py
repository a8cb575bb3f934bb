"""Follows the cluster guides on real nodes, with `ensemblectl` from a wheel.

The guides continue with one ensemble, whose Events and revisions they show, so one test runs them in order.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from support.doc_examples import ROOT
from support.manual.iris import retrain_iris, send_flowers_until
from support.manual.pages import Page
from support.manual.reader import Reader
from support.manual.screen import TIMEOUT_SECONDS, Screen
from support.stores import RunningStore
from support.testbed import images
from support.testbed.chart import CHART, SELECTOR
from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.operating import Space
from support.testbed.processes import wait_for
from support.wheels import install_wheel

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]
VERSION = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
REBUILT_TAG = f"{VERSION}-onnx-2"
TUTORIAL = Page("docs/start/first-ensemble.md")
PROBLEM_AND_REMEDY = r"\A(.+\n)+|^What to do[\s\S]*"
"""The parts of the output of `explain` before and after the plan."""


def stop_operator(machines: Machines) -> None:
    """Call this before an uninstall. The pod would outlive its permissions, and `cluster` fails on a denied request."""
    machines.plane.kubectl("scale", "deployment/ensembles", "--replicas=0", namespace="ensembles")
    wait_for(lambda: not machines.plane.kubectl("get", "pods", *SELECTOR, namespace="ensembles"), "no operator")


@pytest.fixture
def guides(machines: Machines, cluster: Cluster, bucket: RunningStore, tmp_path: Path) -> Iterator[Guides]:
    """Remove the chart for the duration of the test, because the reader installs it."""
    for node in machines.nodes.values():
        node.tag(images.OPERATOR, f"localhost/ensemble-operator:{VERSION}")
        for tag in (f"{VERSION}-onnx", REBUILT_TAG):
            node.tag(images.RUNTIME, f"localhost/ensemble-runtime:{tag}")
    stop_operator(machines)
    cluster.chart.helm("uninstall", cluster.chart.release, "--wait")

    with Reader(tmp_path / "project", machines.environment() | bucket.environment) as reader:
        reader.activate(install_wheel(tmp_path / "wheel").parent)
        reader.stand_ins.clear()  # port 8000 is free in the enclosure
        (reader.folder / "charts").symlink_to(ROOT / "charts")
        credentials = [f"{name}={value}\n" for name, value in bucket.environment.items()]
        (reader.folder / "reader.env").write_text("".join(credentials))
        yield Guides(reader, machines)

    machines.plane.kubectl("delete", "ie,jobs,modelprofiles,quota,secrets", "--all", namespace="default")
    machines.plane.kubectl("uncordon", *machines.nodes)
    cluster.chart.install()
    Space(machines.plane, "default").clear()


def test_cluster_guides(guides: Guides) -> None:
    install = Page("docs/lifecycle/cluster/install.md")
    push = Page("docs/lifecycle/deploy/push.md")
    rollouts = Page("docs/lifecycle/retrain/rollouts.md")
    troubleshooting = Page("docs/lifecycle/monitor/troubleshooting.md")

    guides.install_operator(install)
    guides.list_gpus(Page("docs/lifecycle/cluster/gpus.md"))
    guides.deploy_ensemble(push)
    guides.send_first_request()
    guides.keep_manifest(push)
    guides.read_status(Page("docs/lifecycle/monitor/status.md"))
    guides.expose_service(Page("docs/lifecycle/deploy/expose.md"))

    guides.replace_pods(rollouts)
    guides.promote_retraining(rollouts)
    guides.read_metrics(Page("docs/lifecycle/monitor/monitor.md"))
    guides.reject_retraining(rollouts)
    guides.read_sync_health(Page("docs/lifecycle/deploy/gitops.md"))
    guides.override_analysis(Page("docs/lifecycle/retrain/analyze-a-change.md"))
    guides.roll_back(rollouts)

    guides.apply_unservable_ensembles(troubleshooting)
    guides.add_unlisted_variable(Page("docs/lifecycle/deploy/adapt-pods.md"))
    guides.exceed_quota(Page("docs/lifecycle/cluster/share-a-cluster.md"))
    guides.drain_node(Page("docs/lifecycle/cluster/node-maintenance.md"))
    guides.require_keys(Page("docs/lifecycle/deploy/secure-the-gateway.md"))
    guides.enable_autoscaling(Page("docs/lifecycle/deploy/autoscale.md"))
    guides.upgrade_runtime(Page("docs/lifecycle/cluster/upgrade.md"))
    guides.score_dataset(Page("docs/lifecycle/serve/score-on-a-cluster.md"))
    guides.import_from_bucket(Page("docs/lifecycle/deploy/load-models.md"))
    guides.uninstall_operator(install)


class Guides:
    """Each public method runs a part of a page, and checks what the page says about the output."""

    def __init__(self, reader: Reader, machines: Machines) -> None:
        self._reader = reader
        self._machines = machines
        self._space = Space(machines.plane, "default")

    def install_operator(self, page: Page) -> None:
        self._reader.run("kubectl cordon node-2 node-3")  # the operator must not run on a node that is drained later
        self._type(page, "helm install")
        self._type(page, "rollout status")
        self._reader.run("kubectl uncordon node-2 node-3")
        assert "Succeeded" in self._type(page, "helm test", keep=r"^NAME:|^TEST SUITE(.*\n){3}.*\Z")

    def list_gpus(self, page: Page) -> None:
        assert "Labels" in self._type(page, "ensemblectl inventory")

    def deploy_ensemble(self, push: Page) -> None:
        self._reader.run("kubectl cordon node-1")  # it holds the operator, and the ensemble of other tests
        self._reader.run_cell(TUTORIAL.find("ensemblectl.save").text)
        self._type(push, "create secret")
        assert "samples" in self._type(push, "--dry-run")
        for command in ("ensemblectl push iris/ensemble.yaml s3://models/iris --secret", "kubectl wait", "get ie"):
            self._type(push, command)

    def send_first_request(
        self,
    ) -> None:
        command = ["kubectl", "port-forward", "service/iris", "8000"]
        forwarder = Screen(command, self._reader.folder, self._reader.environment)
        try:
            forwarder.wait_for("Forwarding")
            (served,) = json.loads(self._reader.run(TUTORIAL.find("curl").text))["predictions"]
        finally:
            forwarder.process.terminate()
            forwarder.finish()

        self._reader.run_cell("record = flowers.iloc[[73]]")  # the flower in the request
        mean = self._reader.run_cell("print(((lgb.predict_proba(record) + xgb.predict_proba(record)) / 2).tolist())")
        assert served == pytest.approx(json.loads(mean)[0], abs=1e-6)
        # A forwarded port would end with its pod.
        self._reader.stand_ins["http://127.0.0.1:8000"] = self._machines.service_url("default", "iris")

    def keep_manifest(self, page: Page) -> None:
        assert "uploading" not in self._type(page, "> iris-v1.yaml")
        assert "secretName: reader" in (self._reader.folder / "iris-v1.yaml").read_text()

    def read_status(self, page: Page) -> None:
        self._type(page, "get ie")
        self._type(page, "ensemblectl status")
        self._space.wait_for_events("Serving")
        assert "Profiling" in self._type(page, "kubectl events")
        self._type(page, "get pods")
        self._type(page, "kubectl logs", keep=r"selected|matches the samples|ready$")

    def expose_service(self, page: Page) -> None:
        assert "predictions" in self._type(page, "curl")

    def replace_pods(self, page: Page) -> None:
        old_pods = self._space.list_pod_uids("iris")
        self._type(page, "kubectl patch")
        wait_for(lambda: self._space.list_pod_uids("iris") > old_pods, "a new pod beside the old one", TIMEOUT_SECONDS)
        self._type(page, "get pods")
        self._type(page, "condition=UpToDate")
        assert json.loads(self._type(page, "jq .status.rollout"))["method"] == "RollingUpdate"
        self._wait_for_single_pod()

    def promote_retraining(self, page: Page) -> None:
        pods = self._space.list_pod_uids("iris")
        retrain_iris(self._reader)
        self._type(page, "> iris-v2.yaml")
        self._type(page, "apply -f iris-v2.yaml")
        send_flowers_until(self._reader, lambda: self._space.is_current("iris", "UpToDate", "True"))
        self._type(page, "condition=UpToDate", 1)

        rollout = json.loads(self._type(page, "jq .status.rollout", 1))
        assert (rollout["method"], rollout["analysis"]["outcome"]) == ("InPlace", "Passed")
        self._wait_for_single_pod()
        assert self._space.list_pod_uids("iris") == pods

    def read_metrics(self, page: Page) -> None:
        assert "ensemble_cell_busy_seconds_total" in self._type(page, "curl")
        assert "iris" in self._reader.run("ensemblectl status -A")

    def reject_retraining(self, page: Page) -> None:
        retrain_iris(self._reader, swap_labels=True)
        self._type(page, "| kubectl apply")
        send_flowers_until(self._reader, lambda: self._space.is_current("iris", "Stalled", "True"))
        self._type(page, "condition=Stalled")

        (get,) = (step for step in page.read_steps() if step.text == "kubectl get ie")
        assert {"True", "RolledBack"} <= set(self._reader.type(get).split())
        wait_for(lambda: len(self._space.wait_for_events("RolledBack")) == 2, "the Events of Progressing and Degraded")
        assert "minAgreement" in self._reader.run("ensemblectl status iris")
        assert "iris-" in self._type(page, "get controllerrevisions")
        assert self._reader.run("kubectl get controllerrevisions -o json").count('"ensembles.dev/failure"') == 1

    def read_sync_health(self, page: Page) -> None:
        assert {"Ready=True", "Stalled=True"} <= set(self._type(page, "get ie").split())

    def override_analysis(self, page: Page) -> None:
        assert json.loads(self._type(page, "jq"))["reason"] == "LowAgreement"
        self._type(page, "promote")
        self._wait("UpToDate")

    def roll_back(self, page: Page) -> None:
        """No request is sent, so an analysis would never end."""
        self._type(page, "apply -f iris-v1.yaml")
        self._type(page, "condition=UpToDate", 2)
        assert self._space.status("iris")["rollout"]["method"] == "InPlace"

    def apply_unservable_ensembles(self, page: Page) -> None:
        manifest = (self._reader.folder / "iris-v1.yaml").read_text()
        large = yaml.safe_load(manifest.replace("name: iris", "name: large"))
        large["spec"]["devices"] = {"kinds": ["CPU"], "cpuCoresPerDevice": 1024}
        self._machines.plane.kubectl("apply", "-f", "-", manifests=[large], namespace="default")
        self._space.wait("large", "Planned", "False")
        assert "DoesNotFit" in self._type(page, "explain large", keep=PROBLEM_AND_REMEDY)
        self._space.delete("large")

        typo = yaml.safe_load(manifest.replace("name: iris", "name: typo").replace("reader", "raeder"))
        self._machines.plane.kubectl("apply", "-f", "-", manifests=[typo], namespace="default")
        wait_for(lambda: "raeder" in self._space.condition("typo", "Degraded")[2], "the pod's error")
        assert "raeder" in self._type(page, "explain typo", keep=PROBLEM_AND_REMEDY)
        self._space.delete("typo")
        self._wait_for_single_pod()

    def add_unlisted_variable(self, page: Page) -> None:
        self._type(page, "kubectl patch")
        self._wait("Accepted", "False")
        assert json.loads(self._type(page, "jq"))["reason"] == "PlacementNotAllowed"
        self._remove_placement()

    def exceed_quota(self, page: Page) -> None:
        self._type(page, "create quota")
        self._reader.run("kubectl wait quota/team --for=jsonpath='{.status.used}' --timeout=5m")
        self._type(page, "kubectl scale")
        wait_for(lambda: "quota" in self._space.condition("iris", "CapacityLimited")[2], "the quota's message")
        self._type(page, "jq")
        assert len(self._space.pods("iris")) == 1
        self._reader.run("kubectl scale ie iris --replicas 1")
        self._wait("UpToDate")
        self._reader.run("kubectl delete quota team")

    def drain_node(self, page: Page) -> None:
        (pod,) = self._space.pods("iris")
        node = pod["spec"]["nodeName"]
        self._reader.environment["NODE"] = node
        assert "until its replacement is ready" in self._type(
            page, "kubectl drain", keep=r"\A(.*\n){3}|evicted$|drained$"
        )
        self._wait_for_single_pod()
        assert node not in self._reader.run("kubectl get pods -o wide")
        self._reader.run(f"kubectl uncordon {node}")

    def require_keys(self, page: Page) -> None:
        for command in ("openssl", "create secret", "kubectl patch", "kubectl wait"):
            self._type(page, command)
        self._wait_for_single_pod()
        assert "401 Unauthorized" in self._reader.run("curl -si http://127.0.0.1:8000/v2/models/iris")
        assert json.loads(self._type(page, "Bearer"))["predictions"]

    def enable_autoscaling(self, page: Page) -> None:
        self._type(page, "kubectl patch")
        self._type(page, "kubectl wait")
        self._reader.run("kubectl wait ie/iris --for=jsonpath='{.status.autoscaling.capacity}' --timeout=5m")
        assert json.loads(self._type(page, "jq"))["replicas"] == 1
        self._wait_for_single_pod()

    def upgrade_runtime(self, page: Page) -> None:
        assert VERSION in self._type(page, "--version")
        pods = self._space.list_pod_uids("iris")
        self._reader.run("kubectl uncordon node-1")
        # The tag stands in for the default of a newer chart.
        self._reader.run(f"{page.find('helm upgrade').text} --set runtime.onnx.tag={REBUILT_TAG}")
        self._reader.run("kubectl wait ie/iris --for=jsonpath='{.status.runtime.state}'=Outdated --timeout=10m")
        self._type(page, "get ie")
        assert self._space.list_pod_uids("iris") == pods

        self._type(page, "ensemblectl upgrade")
        assert self._space.status("iris")["runtime"]["state"] == "Current"

    def score_dataset(self, page: Page) -> None:
        self._space.clear()
        self._reader.run("kubectl create secret generic scoring --from-env-file reader.env")
        for part in range(2):
            self._reader.run_cell(f"flowers[{part}::2].to_parquet('s3://models/flowers/{part}.parquet', index=False)")
        assert "rows: 150" in self._type(page, "ensemblectl score")
        assert "2/2" in self._reader.run("kubectl get jobs")

    def import_from_bucket(self, page: Page) -> None:
        self._reader.run_cell("lgb.booster_.save_model('lgb.txt'); xgb.save_model('xgb.json')")
        self._reader.run_cell("import s3fs; s3fs.S3FileSystem().put(['lgb.txt', 'xgb.json'], 'models/trained/')")
        self._type(page, "init s3://")
        assert "s3://models/trained/xgb.json" in self._type(page, "cat ", keep=r"^  members:\n(  [ -].*\n?)+")

    def uninstall_operator(self, page: Page) -> None:
        stop_operator(self._machines)
        assert "kept" in self._type(page, "helm uninstall")

    def _type(self, page: Page, fragment: str, index: int = 0, *, keep: str | None = None) -> str:
        return self._reader.type(page.find(fragment, index), keep=keep)

    def _wait(self, condition: str, status: str = "True") -> None:
        self._space.wait("iris", condition, status, TIMEOUT_SECONDS)

    def _wait_for_single_pod(self) -> None:
        wait_for(lambda: len(self._space.items("pods")) == 1, "the end of old and profiling pods", TIMEOUT_SECONDS)

    def _remove_placement(self) -> None:
        self._reader.run("""kubectl patch ie iris --type merge --patch '{"spec": {"placement": null}}'""")
        self._wait("UpToDate")
