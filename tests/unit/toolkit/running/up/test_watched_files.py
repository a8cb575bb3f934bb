"""`up --watch` polls every local file on which a prediction depends."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.errors import DigestMismatchError, EnsembleError
from ensemblectl.running.up.watched_files import WatchedFiles, stat_files
from support.sources import sha256, write_classifier


@pytest.fixture
def spec(tmp_path: Path) -> EnsembleSpec:
    def write(name: str, **fields: object) -> dict[str, object]:
        (tmp_path / name).write_text("old")
        return {"uri": (tmp_path / name).as_uri(), **fields}

    pinned = sha256(b"old")
    network = write("network.onnx", format="ONNX")
    write_classifier(tmp_path / "network.onnx", save_as_external_data=True, location="weights", size_threshold=0)
    write("features.py")
    members = [
        {"name": "network", "model": network},
        {"name": "code", "model": write("member.py", format="Python", className="Member", allowCode=True)},
        {"name": "pickle", "model": write("model.pkl", format="SKLearn", allowPickle=True, modules=["features.py"])},
        {
            "name": "text",
            "model": write("text.onnx", format="ONNX", sha256=pinned),
            "prepare": write("tokenizer.json", format="Tokenizer", sha256=pinned),
        },
    ]
    document = {
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
        "members": members,
        "combination": {"rule": "Stacking", "model": write("top.onnx", format="ONNX")},
        "verification": write("samples", sha256=pinned),
    }
    return EnsembleSpec.model_validate_json(json.dumps(document))


@pytest.mark.lengthy
def test_every_file_is_polled_and_changes_its_digest(spec: EnsembleSpec, tmp_path: Path) -> None:
    files = WatchedFiles()
    before = files.hash_sources(spec)
    assert files.stamps == stat_files(tmp_path.iterdir())

    for name in ("weights", "member.py", "features.py", "top.onnx"):
        (tmp_path / name).write_text("changed")
    after = files.hash_sources(spec)
    changed = {field for field in before if before[field] != after[field]}
    assert changed == {"members[0].model", "members[1].model", "members[2].model", "combination.model"}

    (tmp_path / "tokenizer.json").write_text("changed")
    with pytest.raises(DigestMismatchError, match=rf"members\[3\]\.prepare\.sha256.*{sha256(b'changed')}"):
        files.hash_sources(spec)


@pytest.mark.lengthy
def test_pinned_files_of_a_simulated_member_need_not_exist(spec: EnsembleSpec, tmp_path: Path) -> None:
    (tmp_path / "text.onnx").unlink()
    assert "members[3].model" not in WatchedFiles(simulated={"text"}).hash_sources(spec)


@pytest.mark.lengthy
def test_weights_that_arrive_after_their_graph_are_noticed(spec: EnsembleSpec, tmp_path: Path) -> None:
    (tmp_path / "weights").unlink()
    files = WatchedFiles()
    with pytest.raises(EnsembleError, match="weights"):
        files.hash_sources(spec)
    assert stat_files(files.stamps) == files.stamps
    (tmp_path / "weights").write_text("late")
    assert stat_files(files.stamps) != files.stamps
