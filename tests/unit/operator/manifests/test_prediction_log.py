"""The volume, the sidecar and the Secret of a pod that logs predictions."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from typing import Any

import pytest
from pydantic import ValidationError

from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.inventory.usage import compute_injected_requests
from ensemble_runtime.config.prediction_log import PredictionLog
from ensemble_runtime.errors import ManifestError
from support.pod_security import violations
from support.sample_objects import cluster_state, ensemble, node, profile
from support.sample_plans import DIGESTS, SETTINGS, UID, children, cpu, gpu, make_ensemble, make_plan_on

STORE = {"uri": "s3://logs/digits", "secretName": "writer"}


def build(log: dict[str, Any], **settings: Any) -> tuple[Any, Any, list[Any]]:
    """Return a head pod, a shard pod, and the log settings in their configurations."""
    cells = [("a", "gpu0", "one", 8), ("a", "gpu0", "two", 8), ("b", "cpu0", "three", 8)]
    plan = make_plan_on([gpu("gpu0", "a"), cpu("cpu0", "b")], cells)
    found = children(make_ensemble(serving={"predictionLog": log}), UID, [plan], DIGESTS, replace(SETTINGS, **settings))
    head, shard = (one for one in found if one["kind"] == "Pod")
    configs = [json.loads(one["data"]["config.json"]) for one in found if one["kind"] == "ConfigMap"]
    return head, shard, [config.get("serving", {}).get("predictionLog") for config in configs]


def test_only_the_sidecar_gets_the_secret_and_it_shares_only_the_spool() -> None:
    head, shard, (served, in_shard) = build(STORE)
    (server,), sidecar = head["spec"]["containers"], head["spec"]["initContainers"][-1]
    (spool,) = sidecar["volumeMounts"]
    assert sidecar["envFrom"] == [{"secretRef": {"name": "writer"}}] and json.dumps([head, shard]).count("writer") == 1
    assert sidecar["restartPolicy"] == "Always" and sidecar["command"][-2:] == [spool["mountPath"], STORE["uri"]]
    assert spool in server["volumeMounts"] and served == {"uri": f"file://{spool['mountPath']}", "maxSizeMib": 256}
    assert in_shard is None and not violations(head["spec"])
    assert sidecar["resources"]["requests"] == sidecar["resources"]["limits"]
    assert compute_injected_requests(head) == (0, 0)


def test_store_without_secret_is_written_by_the_server() -> None:
    head, _, (served, _) = build({"uri": "s3://logs/digits"})
    assert served == {"uri": "s3://logs/digits"} and "prediction" not in json.dumps(head["spec"])


def test_head_mounts_only_the_path_of_the_claim() -> None:
    head, shard, (served, _) = build({"uri": "pvc://logs/team/digits/", "maxSizeMib": 9})
    (mount,) = (one for one in head["spec"]["containers"][0]["volumeMounts"] if one["name"] == "prediction-log")
    assert mount["subPath"] == "team/digits" and served == {"uri": f"file://{mount['mountPath']}", "maxSizeMib": 9}
    assert {"name": "prediction-log", "persistentVolumeClaim": {"claimName": "logs"}} in head["spec"]["volumes"]
    assert "prediction-log" not in json.dumps(shard)


@pytest.mark.parametrize("uri", ["file:///tmp/log", "pvc://cache/log"])
def test_pod_rejects_local_directory_and_claim_of_models(uri: str) -> None:
    with pytest.raises(ManifestError, match=r"predictionLog\.uri"):
        build({"uri": uri}, model_cache_claim="cache")


@pytest.mark.parametrize(
    ("log", "field"),
    [
        ({"uri": "https://example.com/log"}, "uri"),
        ({"uri": "pvc://logs/../models"}, "uri"),
        ({"uri": "s3://key:secret@logs/a"}, "uri"),
        ({"uri": "az://logs/a?sig=secret"}, "uri"),
        ({"uri": "s3://logs/a::file:///etc"}, "uri"),
        ({"uri": "pvc://logs", "secretName": "writer"}, "secretName"),
        ({"uri": "s3://logs", "maxSizeMib": 1}, "maxSizeMib"),
    ],
)
def test_invalid_destination_names_its_field(log: dict[str, Any], field: str) -> None:
    with pytest.raises(ValidationError) as raised:
        PredictionLog.model_validate(log)
    (error,) = raised.value.errors()
    assert field in error["loc"] or f"`{field}`" in error["msg"]


@pytest.mark.parametrize(
    ("log", "millis", "fits"), [({"uri": "pvc://logs"}, 500, True), (STORE, 599, False), (STORE, 600, True)]
)
def test_sidecar_is_booked_on_the_node(log: dict[str, Any], millis: int, fits: bool) -> None:
    small = node("node")
    small["status"]["allocatable"]["cpu"] = f"{millis}m"
    state = cluster_state(ensemble(serving={"predictionLog": log}), profile(), small)
    assert bool(Scheduler(600 * 2**20, {})(state, math.inf).ensembles["n", "digits"].placement.plans) is fits
