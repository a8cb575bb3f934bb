"""`ensemblectl explain` reconstructs a replica's plan from its pods."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import pytest

from ensemble_operator.manifests.planning_problem import build_problem, with_stage_ratios
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_operator.profiles.table import ProfileTable
from ensemblectl.cli.commands.inspection import show_explanation
from ensemblectl.cli.output import OutputFormat
from support.sample_plans import DIGESTS, MIB, SETTINGS, UID, gpu, make_ensemble


@dataclass
class FakeCluster:
    """A `Cluster` backed by fixed objects."""

    ensemble: dict[str, Any]
    pod_objects: list[dict[str, Any]]
    profile_objects: list[dict[str, Any]]
    leases: tuple[dict[str, Any], ...] = ()

    def ensembles(self, name: str) -> list[dict[str, Any]]:
        return [self.ensemble]

    def pods(self, selector: str) -> list[dict[str, Any]]:
        return self.pod_objects

    def operator_leases(self) -> list[dict[str, Any]]:
        return list(self.leases)

    def profiles(self) -> list[dict[str, Any]]:
        return self.profile_objects


def test_cascade_is_explained_with_stage_ratios_from_pods(capsys: pytest.CaptureFixture[str]) -> None:
    """After drift, the pods' ratios differ from the manifest's."""
    cascade = {"sameAnswer": "Always", "stages": [["one", "two"], ["three"]], "reached": [1, 0.9]}
    scores = [{"name": "y", "datatype": "FP32", "shape": [3]}]
    pinned = {name: {"sha256": digest} for name, digest in DIGESTS.items()}
    ensemble = make_ensemble(models=pinned, outputs=scores, combination={"cascade": cascade})
    device = gpu("gpu0")
    points = (Point(8, 0.01, 100 * MIB),)
    table = ProfileTable(
        {(d, device.type, "FP32", None): Profile(d, device.type, "FP32", points) for d in DIGESTS.values()}
    )
    plan = make_plan(build_problem(with_stage_ratios(ensemble.spec, (1.0, 0.1)), DIGESTS, [device], table))

    pods = [o for o in build_replica_objects(ensemble, UID, 0, plan, DIGESTS, SETTINGS) if o["kind"] == "Pod"]
    for pod in pods:
        pod["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z"
    profiles = [
        {
            "apiVersion": "ensembles.dev/v1alpha1",
            "kind": "ModelProfile",
            "metadata": {"name": name, "namespace": "team"},
            "spec": {
                "model": {"sha256": digest},
                "deviceType": device.type,
                "points": [{"batchSize": 8, "seconds": 0.01, "memoryMib": 100}],
            },
        }
        for name, digest in DIGESTS.items()
    ]
    # Profiles of the same models for another ensemble with larger rows.
    for profile in [*profiles]:
        spec = profile["spec"] | {"rowBytes": 10**6, "points": [{"batchSize": 8, "seconds": 1, "memoryMib": 100}]}
        profiles.append(profile | {"spec": spec})
    body = ensemble.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    body |= {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble"}
    body["metadata"] |= {"generation": 1}
    show_explanation(FakeCluster(body, pods, profiles), "trio", OutputFormat.JSON)
    (copy,) = json.loads(capsys.readouterr().out)["copies"]
    assert copy["rate"] == pytest.approx(8 / 0.01 / 2.1) == pytest.approx(plan.rate)
    assert copy["cascade"]["membersPerRow"] == 2.1

    show_explanation(FakeCluster(body, pods, profiles), "trio", OutputFormat.TABLE)
    assert "gateway:" not in capsys.readouterr().out
    for profile in profiles:
        profile["spec"]["points"][0]["seconds"] = 5e-5
    show_explanation(FakeCluster(body, pods, profiles), "trio", OutputFormat.TABLE)
    assert "1 gateway can read about 30,000 rows/s; set serving.gateways to 3" in capsys.readouterr().out


SKIPPED = {"reason": "GpusSkipped", "message": "it runs on CPU", "remedy": "set kinds: [CPU]"}
EXPIRED = {"spec": {"holderIdentity": "operator-0", "renewTime": "2020-01-01T00:00:00.000000Z"}}


@pytest.mark.parametrize(
    ("status", "leases", "remedy"),
    [
        pytest.param({"observedGeneration": None}, (), "check that the operator runs", id="never observed"),
        pytest.param({}, (EXPIRED,), "check that the operator runs", id="the operator has stopped"),
        pytest.param({"problems": [SKIPPED]}, (), "set kinds: [CPU]", id="a problem without a condition"),
    ],
)
def test_problem_gets_its_remedy_and_no_all_clear(capsys, status, leases, remedy) -> None:
    body = {"metadata": {"name": "e", "generation": 1}, "status": {"observedGeneration": 1} | status}

    show_explanation(FakeCluster(body, [], [], leases), "e", OutputFormat.TABLE)

    assert remedy in capsys.readouterr().out.rpartition("What to do")[2]
