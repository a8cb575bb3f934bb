"""The pod that `init` sizes for a CT of 512 x 512 x 300 with 14 classes. nnU-Net itself is replaced here."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.planning_problem import build_problem
from ensemble_operator.manifests.replica import build_pod_configs
from ensemble_operator.manifests.resources import compute_resources, get_host_bytes
from ensemble_operator.manifests.transforms import get_transform_key
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile, TransformFacts
from ensemble_operator.profiles.table import build_table
from ensemble_runtime.integrations.nnunet.schema import MODEL_FILE, NnUNetModel
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import NO_HINTS
from ensemblectl.importing.init.importers.base import ImportRequest
from ensemblectl.importing.init.manifest import render_spec
from ensemblectl.integrations.nnunet import importer
from support.nnunet.untrained import Untrained, describe_dataset, describe_plans
from support.sample_plans import cpu

MIB = 2**20
GIB = 2**30
CT = Untrained(patch=(128, 128, 128), median_size=(300, 512, 512), classes=14, folds=5)
WORKER_BYTES = 725 * MIB
"""A transform worker's profile, with nnU-Net 2.8.1."""


def export_folds(command: Any, request: Any) -> Iterator[object]:
    model = NnUNetModel(plans=describe_plans(CT), dataset=describe_dataset(CT), configuration=CT.configuration)
    (request.destination / MODEL_FILE).write_text(model.model_dump_json())
    for fold in request.folds:
        (request.destination / f"fold-{fold}.onnx").write_text(fold)
    yield command.result(patch_size=CT.patch, heads=CT.classes, mirror_axes=(0, 1, 2))


def test_pod_leaves_6_of_20_gib_for_the_members_and_init_states_its_total(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(importer, "run_runtime_command", export_folds)
    (tmp_path / "plans.json").touch()
    for fold in range(CT.folds):
        (tmp_path / f"fold_{fold}").mkdir()
        (tmp_path / f"fold_{fold}" / CT.checkpoint).touch()
    decisions = Decisions()
    imported: Any = importer.IMPORTER.convert(ImportRequest(tmp_path, NO_HINTS, tmp_path, tmp_path, decisions))
    ensemble = load_manifest(render_spec("ct", imported.spec), folder=str(tmp_path)).ensemble

    digests = {member.name: member.digest for member in ensemble.spec.members}
    profiles = [Profile(digest, "cpu-2", "FP32", (Point(1, 18.0, MIB),)) for digest in digests.values()]
    transform_key = get_transform_key(ensemble.spec)[:3]
    profiles.append(Profile(*transform_key, (Point(1, 1e-7, WORKER_BYTES),), transform=TransformFacts("a file", None)))
    plan = make_plan(build_problem(ensemble.spec, digests, [cpu("cpu0")], build_table(profiles)))
    ((part, config),) = build_pod_configs(ensemble, plan, digests)
    resources = compute_resources(part, plan, config, torch=True)

    without_members = resources.memory_bytes - sum(get_host_bytes(cell, plan) for cell in part.cells)
    assert 13 * GIB < without_members - resources.shared_memory_bytes <= 14 * GIB
    stated = re.search(r"([\d.]+) GiB of memory in total.* ([\d.]+) for the GPU's process", " ".join(decisions.notes))
    assert stated is not None
    assert float(stated[1]) - float(stated[2]) == pytest.approx(without_members / GIB, abs=0.2)
