"""The runtimes of earlier releases accept the pods that this operator builds for them. See `api.runtime_releases`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ensemble_operator.api.runtime_releases import (
    CURRENT_RELEASE,
    NEWER_FIELDS,
    OLDEST_SUPPORTED_RELEASE,
    list_newer_fields,
)
from ensemble_operator.controller.kube.records import parse_record
from ensemble_operator.controller.kube.resources import PODS
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.profiling import build_profiling_objects
from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_operator.manifests.transform_profiling import build_transform_profiling_objects
from ensemble_runtime.config import Partition, RuntimeConfig
from ensemble_runtime.config.rollouts.updates import Update
from ensemble_runtime.config.transforms.registry import load_options_class
from support.releases import PREVIOUS_RELEASE, ROOT, SUPPORTED_RELEASES, extract_release
from support.sample_plans import DIGESTS, SETTINGS, UID, cpu, gpu, make_ensemble, make_plan, make_plan_on

pytestmark = pytest.mark.lengthy
Body = dict[str, Any]
TRANSFORMS = ("Photo", "Python", "AutoGluon", "NnUNet", "Functions")
OPERATOR_FIELDS: set[str] = set()
"""New fields that come from no manifest, and that the operator sets only for the current runtime."""
ON_CPU = make_plan([cpu("cpu0")], {("cpu0", member): 8 for member in DIGESTS})
IMAGES = [{"name": "x", "datatype": "FP32", "shape": [3, 32, 32]}]


@pytest.fixture(scope="module", params=SUPPORTED_RELEASES)
def release(request: pytest.FixtureRequest) -> int:
    return request.param


@pytest.fixture(scope="module")
def source(release: int, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return extract_release(SUPPORTED_RELEASES[release], tmp_path_factory.mktemp("previous"))


def run_python(source: Path, *arguments: str, text: str = "") -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTHONPATH": str(source / "runtime")}
    command = [sys.executable, "-P", *arguments]
    return subprocess.run(command, input=text, env=environment, capture_output=True, text=True, check=False)


def build_every_kind_of_pod(release: int) -> Iterator[Body]:
    """Yield pods with every container that the operator adds, each after its ConfigMap."""
    settings = replace(SETTINGS, runtime_release=release, model_cache_claim="cache", model_cache_mib=100)
    ensemble = make_ensemble(
        models={"one": {"uri": "s3://bucket/one.onnx", "secretName": "store"}, "two": {"uri": "pvc://shared/two.onnx"}},
        verification={"uri": "s3://bucket/samples.npz", "sha256": "d" * 64, "secretName": "store"},
        serving={"predictionLog": {"uri": "s3://bucket/log", "secretName": "writer"}},
        rollout={"inPlace": True},
    )
    cells = [("node-a", "gpu0", "one", 8), ("node-b", "gpu0", "two", 8), ("node-b", "gpu0", "three", 1)]
    for plan in (ON_CPU, make_plan_on([gpu("gpu0"), gpu("gpu0", "node-b")], cells)):
        yield from build_replica_objects(ensemble, UID, 0, plan, DIGESTS, settings)

    member = ensemble.spec.members[0]
    yield from build_profiling_objects(ensemble, UID, member, gpu("gpu0"), settings)
    split = member.model_copy(update={"partition": Partition(objective="Memory", latency_ms=20)})
    yield from build_profiling_objects(ensemble, UID, split, gpu("gpu0"), settings, second=cpu("cpu0"))

    photos = make_ensemble(inputs=IMAGES, transforms=[{"type": "Photo", "options": {"pixels": "0-1"}}])
    yield from build_transform_profiling_objects(photos, UID, settings)
    yield from build_replica_objects(photos, UID, 0, ON_CPU, DIGESTS, settings)


@pytest.fixture(scope="module")
def report(release: int, source: Path) -> Body:
    pods = []
    files: Body = {}
    for body in build_every_kind_of_pod(release):
        if body["kind"] == "ConfigMap":
            files = body["data"]
        elif body["kind"] == "Pod":
            containers = [*body["spec"].get("initContainers", ()), *body["spec"]["containers"]]
            commands = [[*container["command"], *container.get("args", ())] for container in containers]
            arguments = [command[1:] for command in commands if command[0] == "ensemble-runtime"]
            update = body["metadata"].get("annotations", {}).get(labels.UPDATE)
            pods.append({"commands": arguments, "files": files, "update": update})
    request = json.dumps({"release": release, "pods": pods, "transforms": TRANSFORMS})
    result = run_python(source, str(ROOT / "tests" / "support" / "previous_runtime.py"), text=request)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def list_paths(schema: Body, definitions: Body, path: str) -> Iterator[str]:
    """Yield the fields and the enum values of a JSON schema, in the form of `NEWER_FIELDS`."""
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rpartition("/")[2]]
    yield path
    yield from (f"{path}={value}" for value in schema.get("enum", ()))
    for name, field in schema.get("properties", {}).items():
        yield from list_paths(field, definitions, f"{path}.{name}".lstrip("."))
    values = [schema.get("items"), schema.get("additionalProperties"), *schema.get("patternProperties", {}).values()]
    for part in (*schema.get("anyOf", ()), *values):
        if isinstance(part, dict):
            yield from list_paths(part, definitions, path)


def test_every_supported_release_is_tested() -> None:
    assert list(SUPPORTED_RELEASES) == list(range(OLDEST_SUPPORTED_RELEASE, CURRENT_RELEASE))
    assert SUPPORTED_RELEASES[CURRENT_RELEASE - 1] == PREVIOUS_RELEASE


def test_previous_runtime_accepts_every_command_and_document(report: Body) -> None:
    expected = ["fetch", "fetch-updates", "partition", "profile", "profile-transforms", "serve", "upload"]
    assert report["commands"] == expected


def test_every_new_field_of_the_runtime_is_declared(release: int, report: Body) -> None:
    roots = {RuntimeConfig: "", Update: "update"} | {
        load_options_class(name): "transforms.options" for name in TRANSFORMS
    }
    added: set[str] = set()
    for model, root in roots.items():
        current = model.model_json_schema()
        previous = report["schemas"][model.__name__]
        added |= set(list_paths(current, current.get("$defs", {}), root)) - set(
            list_paths(previous, previous.get("$defs", {}), root)
        )

    declared = {field for field, first in NEWER_FIELDS.items() if first > release} | OPERATOR_FIELDS
    children = tuple(f"{field}{separator}" for field in declared for separator in ".=")
    assert "transforms.options.writablePaths" in added
    assert {path for path in added - declared if not path.startswith(children)} == set()


def read_engine_names(source: Path) -> set[str]:
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    return set(project["entry-points"]["ensembles.engines"])


@pytest.mark.parametrize("field", ["pin", "disable"])
def test_only_new_engines_need_the_current_runtime(release: int, source: Path, field: str) -> None:
    known = read_engine_names(source)
    for name in read_engine_names(ROOT):
        spec = make_ensemble(
            models={"one": {"sha256": DIGESTS["one"]}}, says={"one": {"engines": {field: [name]}}}
        ).spec
        assert bool(list_newer_fields(spec, release)) == (name not in known), name


@pytest.mark.parametrize(
    ("field", "is_used"),
    [
        ("serving.modelName", True),
        ("serving.predictionLog", False),
        ("transforms.options.resize.interpolation=Bi*", True),
        ("transforms.options.resize.interpolation=OpenCVLinear", False),
        ("serving.modelName with transforms", True),
        ("serving.predictionLog with transforms", False),
    ],
)
def test_only_a_spec_that_uses_a_newer_field_needs_the_current_runtime(
    monkeypatch: pytest.MonkeyPatch, field: str, is_used: bool
) -> None:
    monkeypatch.setitem(NEWER_FIELDS, field, CURRENT_RELEASE)
    options = {"pixels": "0-1", "resize": [{"input": "x", "interpolation": "Bicubic"}]}
    transforms = [{"type": "Photo", "options": options}]
    spec = make_ensemble(inputs=IMAGES, transforms=transforms, serving={"modelName": "stable"}).spec

    assert list_newer_fields(spec, CURRENT_RELEASE - 1) == ([field] if is_used else [])
    assert not list_newer_fields(spec, CURRENT_RELEASE)


@pytest.mark.parametrize(("command", "cause"), [("serve", "laterField"), ("later-command", "later-command")])
def test_rejection_by_an_old_pinned_image_has_its_own_reason(
    source: Path, tmp_path: Path, command: str, cause: str
) -> None:
    config_map, pod = build_replica_objects(make_ensemble(), UID, 0, ON_CPU, DIGESTS, SETTINGS)
    config = json.loads(config_map["data"]["config.json"]) | {"laterField": 1}
    (tmp_path / "config.json").write_text(json.dumps(config))
    result = run_python(source, "-m", "ensemble_runtime", command, str(tmp_path / "config.json"))
    end = {"exitCode": result.returncode, "message": result.stderr.replace(str(tmp_path), "/etc/ensemble")}
    pod["metadata"] |= {"uid": "u", "creationTimestamp": "2026-01-01T00:00:00Z"}
    pod["status"] = {"containerStatuses": [{"name": "runtime", "state": {"terminated": end}}]}

    problem = parse_record(PODS, pod).own.problem

    assert problem.startswith("RuntimeTooOld: ")
    assert cause in problem
