"""`init` hands a saved ensemble to its importer, and never reads a part of one."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.errors import EnsembleError
from ensemblectl.importing.init.evidence import Hints
from ensemblectl.importing.init.generate import generate_manifest
from ensemblectl.importing.init.importers import registry
from ensemblectl.importing.init.importers.base import ImportedEnsemble, ImportedMembers, Importer, ImportRequest
from ensemblectl.importing.init.imports import import_ensembles
from ensemblectl.importing.init.manifest import render_spec

TRUSTING = Hints(allow_pickle=True)


def export_fold(request: ImportRequest) -> Path:
    file = request.export_folder / "fold.onnx"
    file.write_bytes(b"weights")
    return file


def convert(request: ImportRequest) -> ImportedEnsemble:
    model = request.pin_file(export_fold(request)) | {"format": "ONNX"}
    request.decisions.add("the labels are sorted", is_guess=True)
    spec = {
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [2]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [2]}],
        "members": [{"name": "fold", "model": model}],
    }
    return ImportedEnsemble(spec)


IMPORTER = Importer("a saved run", lambda path: (path / "run.json").exists(), convert, needs_pickle=True)


@pytest.fixture(autouse=True)
def saved_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "list_importers", lambda: [IMPORTER])
    monkeypatch.chdir(tmp_path)
    Path("runs/churn/fold").mkdir(parents=True)
    for name in ("run.json", "fold/weights.pth", "fold/part.onnx"):
        Path("runs/churn", name).touch()


def init(*arguments: str, hints: Hints = TRUSTING, strict: bool = False) -> Any:
    return yaml.safe_load(generate_manifest(arguments, name=None, hints=hints, shapes={}, strict=strict))


def test_second_import_keeps_the_files_of_the_first() -> None:
    manifests = [init("runs/churn"), init("runs/ch*")]
    assert [manifest["metadata"]["name"] for manifest in manifests] == ["churn", "churn"]
    uris = [manifest["spec"]["members"][0]["model"]["uri"] for manifest in manifests]
    assert uris == ["file://./churn-members/fold.onnx", "file://./churn-members-2/fold.onnx"]


@pytest.mark.parametrize("argument", ["runs", "runs/churn/fold", "runs/churn/fold/weights.pth"])
def test_part_or_parent_of_a_saved_ensemble_is_rejected(argument: str) -> None:
    with pytest.raises(EnsembleError, match=r"runs/churn: a saved run.*pass exactly this folder"):
        init(argument)


@pytest.mark.parametrize(
    ("arguments", "settings", "message"),
    [
        ([], {"hints": Hints()}, "--allow-pickle"),
        ([], {"hints": replace(TRUSTING, rule="Median")}, "--rule: does not apply"),
        ([], {"strict": True}, "--strict forbids this guess: the labels"),
        (["other.onnx"], {}, "pass only this path"),
    ],
)
def test_failed_import_leaves_no_files(arguments: list[str], settings: dict[str, Any], message: str) -> None:
    with pytest.raises(EnsembleError, match=message):
        init("runs/churn", *arguments, **settings)
    assert list(Path().iterdir()) == [Path("runs")]


def test_missing_library_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    importer = replace(IMPORTER, module="no_such_library", extra="runs")
    monkeypatch.setattr(registry, "list_importers", lambda: [importer])
    with pytest.raises(EnsembleError, match=r"pip install .*\[runs\]"):
        init("runs/churn")


def test_imported_members_take_the_place_of_their_argument(monkeypatch: pytest.MonkeyPatch) -> None:
    importer = replace(IMPORTER, convert=lambda request: ImportedMembers([export_fold(request)]))
    monkeypatch.setattr(registry, "list_importers", lambda: [importer])
    with import_ensembles(["a.onnx", "runs/churn", "b*.onnx"], Path(), TRUSTING, []) as imports:
        assert imports.arguments == ["a.onnx", "churn-members/fold.onnx", "b*.onnx"]


TEXTS = st.text(max_size=60)
VALUES = st.recursive(
    TEXTS | st.integers() | st.booleans() | st.floats(allow_nan=False, allow_infinity=False),
    lambda values: st.lists(values, max_size=4) | st.dictionaries(TEXTS, values, max_size=4),
)


@pytest.mark.lengthy
@given(st.dictionaries(TEXTS, VALUES, min_size=1, max_size=3))
def test_rendered_spec_reads_back_equal(spec: dict[str, object]) -> None:
    assert yaml.safe_load(render_spec("name", spec))["spec"] == spec
