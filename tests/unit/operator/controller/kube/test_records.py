import pytest

from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import PODS

FAILED = {"exitCode": 66, "reason": "Error", "message": "starts\nHTTP 404\n", "finishedAt": "2026-01-01T00:00:00Z"}
MESSAGE = "container fetch-0 ended with 66: HTTP 404"
OUT_OF_MEMORY = {"exitCode": 137, "reason": "OOMKilled", "message": "all is well"}
BACK_OFF = {"reason": "CrashLoopBackOff", "message": "back-off 10s restarting failed container"}


def pod_problem(container, kind="initContainerStatuses"):
    container = {"name": "fetch-0", "ready": False, "started": False} | container
    body = {
        "metadata": {
            "uid": "u",
            "name": "p",
            "namespace": "n",
            "creationTimestamp": "t",
            "labels": {"app.kubernetes.io/managed-by": "ensemble-operator"},
        },
        "spec": {"nodeName": "node"},
        "status": {"phase": "Pending", kind: [container]},
    }
    return parse_record(PODS, body).own.problem


@pytest.mark.parametrize(
    ("container", "expected"),
    [
        ({"state": {"terminated": FAILED}}, f"Error: {MESSAGE}"),
        (
            {"state": {"running": {}}, "lastState": {"terminated": FAILED}},
            f"Error: {MESSAGE}",
        ),
        (
            {"state": {"waiting": BACK_OFF}, "lastState": {"terminated": FAILED}},
            f"CrashLoopBackOff: {MESSAGE}",
        ),
        (
            {"state": {"terminated": FAILED | {"message": 'ensemble-runtime: HTTP 404\n{"member": "a"}\n'}}},
            "Error: container fetch-0 ended with 66: ensemble-runtime: HTTP 404",
        ),
        (
            {"state": {"waiting": BACK_OFF}, "lastState": {"terminated": {"exitCode": 79, "message": "member 'a'"}}},
            "VerificationFailed: container fetch-0 ended with 79: member 'a'",
        ),
        (
            {"state": {"terminated": OUT_OF_MEMORY}},
            "OOMKilled: container fetch-0 ended with 137",
        ),
        ({"state": {"waiting": {"reason": "ErrImagePull", "message": "no such host"}}}, "ErrImagePull: no such host"),
        ({"state": {"waiting": {"reason": "PodInitializing"}}}, None),
        ({"state": {"terminated": {"exitCode": 0, "reason": "Completed"}}, "ready": True}, None),
    ],
)
def test_pod_problem_includes_the_containers_message(container, expected):
    assert pod_problem(container) == expected


def test_retrying_init_container_reports_its_last_failure():
    """Kubernetes marks it as started as soon as it runs."""
    again = {"state": {"running": {}}, "lastState": {"terminated": FAILED}, "started": True}
    assert pod_problem(again) == f"Error: {MESSAGE}"


def test_restarted_container_has_no_problem():
    again = {"state": {"running": {}}, "lastState": {"terminated": FAILED}, "started": True}
    assert pod_problem(again, "containerStatuses") is None
