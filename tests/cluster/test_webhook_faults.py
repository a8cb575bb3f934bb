"""An eviction webhook that does not work stops no operator, and its metric and `helm test` name the cause."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest

from support.chart_values import of_kind
from support.testbed.evictions import RELEASE_NAMESPACE, WEBHOOK, connect_webhook, install_webhook
from support.testbed.helm import CHART, Helm
from support.testbed.kwok import Kwok
from support.testbed.operating import Operator
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(300)
HELM_TEST = """
import os
from kubernetes import config
from webhook import find_webhook_problem

config.load_kube_config()
print(find_webhook_problem(os.environ["OPERATOR_NAMESPACE"], os.environ["OPERATOR_SELECTOR"], 0))
"""


def list_faults(operator: Operator) -> list[str]:
    try:
        metrics = operator.metrics()
    except OSError:  # it is not listening yet
        return []
    failing = (name for name, value in metrics.items() if "eviction_webhook_failing" in name and value)
    return [name.split('"')[1] for name in failing]


def run_helm_test(operator: Operator, helm: Helm) -> str:
    """Return the result of the chart's check, with the variables of its pod."""
    (pod,) = of_kind(helm.template(namespace=RELEASE_NAMESPACE), "Pod")
    variables = {variable["name"]: variable["value"] for variable in pod["spec"]["containers"][0]["env"]}
    variables |= {"KUBECONFIG": str(operator.plane.kubeconfig()), "PYTHONPATH": str(CHART / "files" / "test")}
    command = [sys.executable, "-B", "-c", HELM_TEST]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=True).stdout


def check_fault(operator: Operator, helm: Helm, reason: str, remedy: str) -> None:
    wait_for(lambda: list_faults(operator) == [reason], f"the metric for {reason}")
    operator.idle()

    problem = run_helm_test(operator, helm)
    assert problem.startswith(reason) and remedy in problem
    assert any(line["level"] == "WARNING" and problem.strip() in line["message"] for line in operator.log())
    assert operator.healthy()


def test_taken_port_is_reported(kwok: Kwok, helm: Helm) -> None:
    with socket.create_server(("127.0.0.1", 0)) as kubelet:
        port = kubelet.getsockname()[1]
        with install_webhook(kwok.plane, helm, webhook_port=port) as operator, operator:
            check_fault(operator, helm, "CannotListen", "ports.webhook")


def test_missing_configuration_is_reported(kwok: Kwok, helm: Helm) -> None:
    with install_webhook(kwok.plane, helm) as operator:
        kwok.plane.kubectl("delete", "validatingwebhookconfiguration", WEBHOOK)
        with operator:
            check_fault(operator, helm, "NotRegistered", WEBHOOK)


def test_unreachable_webhook_is_reported_until_it_is_reached(kwok: Kwok, helm: Helm) -> None:
    with install_webhook(kwok.plane, helm) as operator, operator:
        check_fault(operator, helm, "Unreachable", "firewalls")

        connect_webhook(operator, starts=1)

        wait_for(lambda: not list_faults(operator), "the next check")
        wait_for(lambda: run_helm_test(operator, helm).strip() == "None", "the pod's annotation")
