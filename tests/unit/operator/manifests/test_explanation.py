"""The background of explanations reaches the head pod, and the settings for records are validated."""

from __future__ import annotations

import json

import pytest

from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.revision import hash_pod_revision
from ensemble_runtime.errors import ManifestError
from support.sample_plans import DIGESTS, SETTINGS, UID, cpu, make_ensemble, make_plan_on

SHA = "e" * 64
FIRST, *OTHERS = DIGESTS
PLAN = make_plan_on(
    [cpu("cpu0", "a"), cpu("cpu0", "b")], [("a", "cpu0", FIRST, 8), *(("b", "cpu0", m, 8) for m in OTHERS)]
)
NUMBERS = {"name": "x", "datatype": "FP32", "shape": [2], "columns": ["a", "b"]}
CODES = {"name": "codes", "datatype": "INT64", "shape": [1], "columns": ["c"]}
EXPLANATION = {"background": {"uri": "pvc://data/background.npz", "sha256": SHA}}


def build_pods(**background):
    """Return each pod with the files of its ConfigMap, the head first."""
    ensemble = make_ensemble(inputs=[NUMBERS], explanation={"background": {"sha256": SHA, **background}})
    objects = build_replica_objects(ensemble, UID, 0, PLAN, DIGESTS, SETTINGS)
    pods = [x for x in objects if x["kind"] == "Pod"]
    files = [x["data"] for x in objects if x["kind"] == "ConfigMap"]
    return sorted(zip(pods, files, strict=True), key=lambda pair: "shard" in json.loads(pair[1]["config.json"]))


def test_only_the_download_containers_of_the_head_get_the_secret():
    (head, files), (shard, shard_files) = build_pods(uri="s3://private/background.npz", secretName="rows")

    secret = [{"secretRef": {"name": "rows"}}]
    fetch, sidecar = (x for x in head["spec"]["initContainers"] if x.get("envFrom") == secret)
    assert "fetch-updates" in sidecar["command"]
    request = json.loads(files[fetch["command"][-1].rpartition("/")[2]])
    assert [member["model"]["sha256"] for member in request["members"]] == [SHA]
    background = json.loads(files["config.json"])["explanation"]["background"]
    assert background == {"uri": "s3://private/background.npz", "sha256": SHA}
    assert "envFrom" not in head["spec"]["containers"][0]
    assert "secretRef" not in json.dumps(shard) and SHA not in json.dumps(shard_files)


def test_claim_is_mounted():
    (head, files), _ = build_pods(uri="pvc://data/background.npz")

    assert "/mnt/claims/data" in [mount["mountPath"] for mount in head["spec"]["containers"][0]["volumeMounts"]]
    background = json.loads(files["config.json"])["explanation"]["background"]
    assert background["uri"] == "file:///mnt/claims/data/background.npz"


def test_background_is_part_of_the_revision():
    specs = [make_ensemble(inputs=[NUMBERS], **fields).spec for fields in ({}, {"explanation": EXPLANATION})]

    assert len({hash_pod_revision(spec, DIGESTS) for spec in specs}) == 2


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"inputs": [NUMBERS], "serving": {"optionalColumns": ["z"]}}, "got 'z'"),
        ({"inputs": [NUMBERS, CODES], "serving": {"optionalColumns": ["c"]}}, "cannot be null"),
        ({"inputs": [NUMBERS, CODES | {"positions": [3]}]}, "`positions`"),
        ({"inputs": [NUMBERS | {"positions": [0, 1]}, CODES | {"positions": [1]}]}, "`positions`"),
        ({"inputs": [NUMBERS | {"positions": [0]}, CODES]}, "one for each"),
        ({"serving": {"mlflowPredictions": "Probability"}}, "Binary"),
        ({"inputs": [{"name": "x", "datatype": "FP32", "shape": [-1]}], "explanation": EXPLANATION}, "only tables"),
        ({"inputs": [{"name": "x", "datatype": "FP32", "shape": [1025]}], "explanation": EXPLANATION}, "at most 1024"),
    ],
)
def test_setting_that_does_not_fit_the_inputs_is_rejected(fields, cause):
    with pytest.raises(ManifestError, match=cause):
        make_ensemble(**fields)
