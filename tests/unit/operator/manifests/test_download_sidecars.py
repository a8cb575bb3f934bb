"""Which pods get download sidecars, and what these share with the server."""

from __future__ import annotations

import math

import pytest

from ensemble_operator.controller.scheduler.cycle import Scheduler
from ensemble_operator.inventory.usage import compute_injected_requests
from ensemble_operator.manifests.download_sidecar import select_download_secrets
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_runtime.config.transforms.spec import TransformSpec
from support.sample_objects import cluster_state, ensemble, make_object, node, profile
from support.sample_plans import DIGESTS, SETTINGS, UID, cpu, make_ensemble, make_plan

PLAN = make_plan([cpu("cpu0")], {("cpu0", member): 8 for member in DIGESTS})
SECRETS = {"one": "first", "two": "second", "three": "first"}
PINNED = {"placement": {"image": "team/runtime:1"}}


def build_pod(settings=SETTINGS, model=(), **spec):
    models = {name: {"uri": f"s3://b/{name}", "secretName": secret, **dict(model)} for name, secret in SECRETS.items()}
    return build_replica_objects(make_ensemble(models=models, **spec), UID, 0, PLAN, DIGESTS, settings)[-1]


def list_sidecars(pod):
    return [container for container in pod["spec"]["initContainers"] if "restartPolicy" in container]


def test_each_secret_has_a_sidecar_that_can_write_only_the_cache():
    pod = build_pod()
    files = {}
    for sidecar in list_sidecars(pod):
        (source,) = sidecar["envFrom"]
        files[source["secretRef"]["name"]] = [word for word in sidecar["command"] if word.startswith("--file")]
        assert [mount["name"] for mount in sidecar["volumeMounts"] if not mount.get("readOnly")] == ["cache"]
    assert files == {"first": ["--file=one", "--file=three"], "second": ["--file=two"]}
    assert "envFrom" not in pod["spec"]["containers"][0]
    assert compute_injected_requests(pod) == (0, 0)


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({"rollout": {"inPlace": False}}, 0),
        ({"rollout": {"strategy": "Recreate"}}, 0),
        (PINNED, 2),
    ],
)
def test_sidecars_need_in_place_updates(options, count):
    assert len(list_sidecars(build_pod(**options))) == count


@pytest.mark.parametrize(("rollout", "expected"), [({}, {}), ({"inPlace": True}, {"one": "first"})])
def test_pickled_transform_gets_sidecars_only_on_request(rollout, expected):
    spec = make_ensemble(models={"one": {"uri": "s3://b/one", "secretName": "first"}}, rollout=rollout).spec
    spec = spec.model_copy(update={"transforms": (TransformSpec(type="AutoGluon", allow_pickle=True),)})
    assert select_download_secrets(spec) == expected


@pytest.mark.parametrize(("cores", "in_place", "fits"), [("1", None, False), ("1100m", None, True), ("1", False, True)])
def test_scheduler_counts_the_sidecar_against_the_quota(cores, in_place, fits):
    body = ensemble(devices={"kinds": ["CPU"]}, rollout={"inPlace": in_place})
    body["spec"]["members"][0]["model"]["secretName"] = "reader"
    quota = make_object("ResourceQuota", "cores", spec={"hard": {"cpu": cores}})
    state = cluster_state(body, quota, node("n0", gpus=0), profile("cpu-1"))

    decision = Scheduler(0, {})(state, math.inf).ensembles["n", "digits"]

    assert bool(decision.placement.plans) == fits


@pytest.mark.parametrize("side", ["requests", "limits"])
@pytest.mark.parametrize("amounts", [{"cpu": "3", "memory": "60Gi"}, {"cpu": "500m", "memory": "100Mi"}])
def test_stated_resources_stay_valid_and_do_not_apply_to_sidecars(side, amounts):
    planned = build_pod()
    pod = build_pod(placement={"resources": {side: amounts}})

    would_cross = (side == "requests") == (amounts["cpu"] == "3")
    changed = {"requests": amounts, "limits": amounts} if would_cross else {side: amounts}
    assert pod["spec"]["containers"][0]["resources"] == planned["spec"]["containers"][0]["resources"] | changed
    assert list_sidecars(pod) == list_sidecars(planned)
