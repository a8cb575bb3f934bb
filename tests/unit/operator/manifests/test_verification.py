"""The samples file reaches every pod that runs a model."""

from __future__ import annotations

import json

from ensemble_operator.manifests.profiling import build_profiling_objects
from ensemble_operator.manifests.replica import build_pod_configs, build_replica_objects
from ensemble_operator.manifests.revision import hash_pod_revision
from ensemble_operator.manifests.transform_profiling import build_transform_profiling_objects
from ensemble_runtime.commands.messages.profiling import ProfileRequest
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.capacity.sharding import expand_config
from ensemble_runtime.config.verification import hash_member
from ensemble_runtime.programs.verification.digests import hash_rule, hash_transforms
from support.sample_plans import DIGESTS, SETTINGS, UID, cpu, make_ensemble, make_plan_on

SHA = "e" * 64
FIRST, *OTHERS = DIGESTS
PLAN = make_plan_on(
    [cpu("cpu0", "a"), cpu("cpu0", "b")], [("a", "cpu0", FIRST, 8), *(("b", "cpu0", m, 8) for m in OTHERS)]
)


def build_objects(kind, **verification):
    ensemble = make_ensemble(verification={"sha256": SHA, **verification})
    return [x for x in build_replica_objects(ensemble, UID, 0, PLAN, DIGESTS, SETTINGS) if x["kind"] == kind]


def test_only_the_downloading_containers_get_the_secret():
    verification = {"uri": "s3://private/samples.npz", "secretName": "samples"}
    pods = build_objects("Pod", **verification)

    assert len(pods) == 2
    for pod, config_map in zip(pods, build_objects("ConfigMap", **verification), strict=True):
        fetch, sidecar = (
            x for x in pod["spec"]["initContainers"] if x.get("envFrom") == [{"secretRef": {"name": "samples"}}]
        )
        assert "--file=spec.verification" in sidecar["command"]
        request = json.loads(config_map["data"][fetch["command"][-1].rpartition("/")[2]])
        assert [member["model"]["sha256"] for member in request["members"]] == [SHA]
        config = json.loads(config_map["data"]["config.json"])
        assert config["verification"] == {"uri": verification["uri"], "sha256": SHA}
        assert "envFrom" not in pod["spec"]["containers"][0]


def test_claim_is_mounted():
    uri = "pvc://data/samples.npz"

    for pod, config_map in zip(build_objects("Pod", uri=uri), build_objects("ConfigMap", uri=uri), strict=True):
        assert "/mnt/claims/data" in [mount["mountPath"] for mount in pod["spec"]["containers"][0]["volumeMounts"]]
        config = json.loads(config_map["data"]["config.json"])
        assert config["verification"]["uri"] == "file:///mnt/claims/data/samples.npz"


def test_head_and_shard_compute_the_digests_of_the_manifest():
    verification = {"uri": "https://models.example.com/samples.npz", "sha256": SHA}
    ensemble = make_ensemble(verification=verification, combination={"predictions": "Logits"})
    spec = ensemble.spec
    expected = {
        m.name: hash_member(m, SHA, spec.inputs, spec.outputs, spec.combination.predictions) for m in spec.members
    }

    for _, stored in build_pod_configs(ensemble, PLAN, DIGESTS):
        config = expand_config(stored)
        for member in config.members:
            assert hash_member(member, SHA, config.inputs, config.outputs, config.predictions) == expected[member.name]


def test_new_samples_are_a_new_revision():
    specs = [make_ensemble(verification={"uri": "pvc://data/x", "sha256": digit * 64}).spec for digit in "12"]

    assert len({hash_pod_revision(spec, DIGESTS) for spec in (*specs, make_ensemble().spec)}) == 3


def make_saved_ensemble():
    transform = {
        "type": "Functions",
        "allowCode": True,
        "files": {"functions": {"uri": "pvc://models/functions.zip", "sha256": SHA}},
        "options": {"inputs": [{"name": "record", "datatype": "FP32", "shape": [2]}]},
    }
    verification = {"uri": "s3://private/samples.npz", "sha256": SHA, "secretName": "samples"}
    return make_ensemble(transforms=[transform], verification=verification)


def test_saved_functions_are_profiled_on_the_samples():
    config_map, pod = build_transform_profiling_objects(make_saved_ensemble(), UID, SETTINGS)

    assert "verification" in json.loads(config_map["data"]["request.json"])
    assert '"secretRef": {"name": "samples"}' in json.dumps(pod["spec"].get("initContainers"))


def test_members_are_profiled_on_the_samples():
    ensemble = make_saved_ensemble()

    config_map, pod = build_profiling_objects(ensemble, UID, ensemble.spec.members[0], cpu("cpu0", "a"), SETTINGS)

    request = ProfileRequest.model_validate_json(config_map["data"]["request.json"])
    assert request.verification is not None
    assert '"secretRef": {"name": "samples"}' in json.dumps(pod["spec"].get("initContainers"))
    assert "secretRef" not in json.dumps(pod["spec"]["containers"])


def test_head_has_the_digests_of_the_manifests_rule_and_transforms():
    ensemble = make_saved_ensemble()
    objects = build_replica_objects(ensemble, UID, 0, PLAN, DIGESTS, SETTINGS)
    configs = [RuntimeConfig.model_validate_json(x["data"]["config.json"]) for x in objects if x["kind"] == "ConfigMap"]
    (head,) = [expand_config(config) for config in configs if config.shard is None]

    assert hash_rule(head) == hash_rule(ensemble.spec)
    assert hash_transforms(head) == hash_transforms(ensemble.spec)
