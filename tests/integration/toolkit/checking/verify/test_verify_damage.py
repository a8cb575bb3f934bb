"""`verify --strict` accepts the manifests of `init`, and fails after each kind of damage that changes a prediction.

The damaged manifests are valid. The seed chooses the data, the weights and the wrong values.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import chdir
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import yaml
from numpy.random import Generator
from typer.testing import CliRunner, Result

from ensemble_runtime.errors import UnverifiedError, VerificationError
from ensemblectl.checking.verify import members as member_checks
from ensemblectl.checking.verify.references.check import check_members
from ensemblectl.cli.main import app
from ensemblectl.errors import RuntimeEndedError
from ensemblectl.running.local import planning
from support import verified_projects
from support.export_fixtures import run_in_process  # noqa: F401 - an automatic fixture
from support.fixed_profiles import pin_plan
from support.verified_projects import CLASSES

SEED = 0
PROJECTS = ("blend", "binary", "regressor", "texts", "photos")
PROJECTS_IN_CI = ("blend",)
DAMAGES_IN_CI = ("member-classes-swapped", "temperature")
NUMBERS = ["age", "debt", "rent"]
RESIZE = "transforms.0.options.resize.0"

Change = Callable[[Any, Generator], Any]
"""Returns a field's wrong value, given its correct one."""


@dataclass(frozen=True)
class Damage:
    project: str
    changes: dict[str, Any]
    """By the path of a field in the spec, a value or a `Change`."""
    error: type[Exception] = VerificationError
    """It is `UnverifiedError` for a setting that the user may intend, but that no library can confirm."""
    needs_expected: bool = False
    """No library knows how the user combines the members."""


def swap_two(values: list[str]) -> Change:
    def change(_: Any, random: Generator) -> list[str]:
        first, second = random.choice(len(values), 2, replace=False)
        swapped = list(values)
        swapped[first], swapped[second] = values[second], values[first]
        return swapped

    return change


def choose(*values: Any) -> Change:
    return lambda _, random: values[random.integers(len(values))]


def edit_tokenizer(**fields: Any) -> Change:
    """Point the member to an edited copy of its tokenizer."""

    def change(source: dict[str, Any], _: Generator) -> dict[str, Any]:
        file = Path(source["uri"].removeprefix("file://"))
        copy = file.with_stem("edited")
        copy.write_text(json.dumps(json.loads(file.read_text()) | fields))
        return source | {"uri": copy.absolute().as_uri(), "sha256": hash_file(copy)}

    return change


def perturb_graph(source: dict[str, Any], random: Generator) -> dict[str, Any]:
    """Point the member to a copy of an ONNX file with other constants."""
    file = Path(source["uri"].removeprefix("file://"))
    model = onnx.load(file)
    for tensor in model.graph.initializer:
        values = onnx.numpy_helper.to_array(tensor)
        if values.dtype == np.float32 and values.size > 1:
            perturbed = values * random.uniform(0.5, 1.5, values.shape).astype(np.float32)
            tensor.CopyFrom(onnx.numpy_helper.from_array(perturbed, tensor.name))
    copy = file.with_stem("perturbed")
    onnx.save(model, copy)
    return source | {"uri": copy.absolute().as_uri(), "sha256": hash_file(copy)}


def hash_file(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


DAMAGES = {
    # Tables
    "member-classes-swapped": Damage("blend", {"members.0.classes": swap_two(CLASSES)}),
    "output-class-replaced": Damage("blend", {"outputs.0.classes": ["iron", "gold", "lead"]}, UnverifiedError),
    "probabilities-as-logits": Damage("blend", {"members.1.predictions": "Logits"}),
    "temperature": Damage("blend", {"outputs.0.temperature": choose(0.5, 2.0)}, UnverifiedError),
    "weights": Damage(
        "blend", {"combination.rule": "WeightedMean", "members.0.weight": choose(2, 3)}, needs_expected=True
    ),
    "rule": Damage("blend", {"combination.rule": choose("GeometricMean", "Maximum")}, needs_expected=True),
    "member-dropped": Damage("blend", {"members": lambda members, _: members[:1]}, needs_expected=True),
    "input-columns-swapped": Damage("binary", {"inputs.0.columns": swap_two(NUMBERS)}),
    "member-columns-swapped": Damage("binary", {"members.0.columns": swap_two(NUMBERS)}, UnverifiedError),
    "threshold-changed": Damage("binary", {"outputs.1.threshold": choose(0.2, 0.7)}),
    "threshold-dropped": Damage("binary", {"outputs.1.threshold": None}),
    "positive-class-swapped": Damage("binary", {"outputs.0.classes": ["stay", "churn"]}),
    "input-in-half-precision": Damage("regressor", {"inputs.0.datatype": "FP16"}),
    "categories-swapped": Damage(
        "regressor", {"members.0.categories.city": swap_two(["Graz", "Lima", "Oslo"])}, RuntimeEndedError
    ),
    "link": Damage("regressor", {"outputs.0.link": choose("Exp", "Expm1")}, UnverifiedError),
    "offset": Damage("regressor", {"outputs.0.offsets": choose([-1.0], [0.5])}, UnverifiedError),
    # Texts
    "truncation-side": Damage("texts", {"members.0.prepare.truncation.side": "Left"}, UnverifiedError),
    "truncation-length": Damage("texts", {"members.0.prepare.truncation.maxLength": choose(6, 8, 11)}, UnverifiedError),
    "lowercasing-dropped": Damage("texts", {"members.0.prepare": edit_tokenizer(normalizer=None)}),
    "text-classes-swapped": Damage("texts", {"outputs.0.classes": swap_two(CLASSES)}),
    "sigmoid-for-softmax": Damage("texts", {"outputs.0.kind": "MultiLabel"}, UnverifiedError),
    "other-text-model": Damage("texts", {"members.0.model": perturb_graph}),
    # Photos
    "interpolation": Damage("photos", {f"{RESIZE}.interpolation": choose("Nearest", "Bilinear")}),
    "resize-size": Damage("photos", {f"{RESIZE}.size": choose([16], [18], [24])}),
    "stretch-for-crop": Damage("photos", {f"{RESIZE}.size": [16, 16]}),
    "crop-rounding": Damage("photos", {f"{RESIZE}.cropRounding": "HalfToEven"}),
    "normalization": Damage("photos", {"members.0.prepare": perturb_graph}),
    "photo-classes-swapped": Damage("photos", {"outputs.0.classes": swap_two(CLASSES)}),
    "photo-sigmoid-for-softmax": Damage("photos", {"outputs.0.kind": "MultiLabel"}, UnverifiedError),
    "flips-added": Damage(
        "photos", {"transforms": lambda transforms, _: [*transforms, {"type": "Flips"}]}, UnverifiedError
    ),
}


@pytest.fixture(scope="module")
def provide_project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Path]]:
    """Returns the folder of a project, with the `ensemble.yaml` that `init` generates."""

    @cache
    def provide(name: str) -> Path:
        folder = tmp_path_factory.mktemp(name)
        with chdir(folder):
            arguments = getattr(verified_projects, f"write_{name}")(np.random.default_rng(SEED))
            result = CliRunner().invoke(app, ["init", *arguments, "--no-verify"], catch_exceptions=False)
        (folder / "ensemble.yaml").write_text(result.stdout)
        return folder

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("cache")))
        yield provide


@pytest.fixture(autouse=True)
def _run_references_in_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Save importing the libraries for each case. The servers are still real processes."""
    monkeypatch.setattr(member_checks, "run_runtime_command", lambda _, request: check_members(request, tmp_path))
    monkeypatch.setattr(planning, "check_members", lambda *_: None)  # the server loads each member anyway


def change_field(spec: dict[str, Any], path: str, value: Any, random: Generator) -> None:
    *steps, field = path.split(".")
    parent: Any = spec
    for step in steps:
        parent = parent[int(step)] if step.isdecimal() else parent.setdefault(step, {})
    parent[field] = value(parent.get(field), random) if callable(value) else value
    if parent[field] is None:
        del parent[field]


def verify_with_changes(changes: dict[str, Any], *, uses_expected: bool) -> Result:
    """Run `verify --strict` on an edited copy of the manifest in the working directory."""
    ensemble = yaml.safe_load(Path("ensemble.yaml").read_text())
    random = np.random.default_rng(SEED)
    for path, value in changes.items():
        change_field(ensemble["spec"], path, value, random)
    manifest = Path("edited.yaml")
    manifest.write_text(yaml.safe_dump(ensemble))

    data = "photos" if Path("photos").is_dir() else "rows.csv"
    expected = ["--expected", "expected.csv"] if uses_expected else []
    options = ["--data", data, "--strict", "--output", "json", *expected]
    return CliRunner().invoke(app, ["verify", str(pin_plan(manifest)), *options])


def mark_slow(names: Iterable[str], fast: Collection[str]) -> list[Any]:
    return [name if name in fast else pytest.param(name, marks=pytest.mark.slow) for name in names]


@pytest.mark.parametrize("project", mark_slow(PROJECTS, fast=PROJECTS_IN_CI))
def test_correct_manifest_passes(provide_project: Callable[[str], Path], project: str) -> None:
    with chdir(provide_project(project)):
        result = verify_with_changes({}, uses_expected=Path("expected.csv").exists())
    assert result.exception is None, result.stdout
    assert {member["result"] for member in json.loads(result.stdout)["members"]} == {"match"}


@pytest.mark.parametrize("name", mark_slow(DAMAGES, fast=DAMAGES_IN_CI))
def test_damaged_manifest_fails(provide_project: Callable[[str], Path], name: str) -> None:
    damage = DAMAGES[name]
    with chdir(provide_project(damage.project)):
        result = verify_with_changes(damage.changes, uses_expected=damage.needs_expected)
    assert type(result.exception) is damage.error, f"{result.exception}\n{result.stdout}"
