"""`ensemblectl evaluate --log` joins labels by request ID. The manifest's models do not exist, so none can run."""

from __future__ import annotations

import hashlib
import json
import subprocess
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

from ensemble_operator.api.manifest import load_manifest

Run = Callable[..., subprocess.CompletedProcess[str]]
RANDOM = np.random.default_rng(0)
TRUTH = RANDOM.integers(0, 3, 400)
GOOD = 0.4 * np.eye(3)[TRUTH] + 0.2
BAD = RANDOM.dirichlet([0.2] * 3, len(TRUTH))


def make_row(i: int, **changes: Any) -> dict[str, Any]:
    row = {"id": f"{i:04}", "row": 0, "time": i, "ensemble": "pair", "output_y": [1.0, 0.0, 0.0]}
    row |= {"output_y@big": list(GOOD[i]), "output_y@small": list(BAD[i])}
    return row | {"sha256@big": "a" * 64, "sha256@small": "b" * 64} | changes


@pytest.fixture
def evaluate(ensemblectl: Run, manifest: Path, tmp_path: Path) -> Run:
    def run(rows: list[dict[str, Any]], lines: Iterable[str], *options: str) -> subprocess.CompletedProcess[str]:
        (tmp_path / "log").mkdir(exist_ok=True)
        for part in range(2):
            pq.write_table(pa.Table.from_pylist(rows[part::2]), tmp_path / "log" / f"{part}.parquet")
        (tmp_path / "log" / ".2.parquet.tmp").write_text("unfinished")
        (labels := tmp_path / "labels.csv").write_text("\n".join(lines))
        return ensemblectl("evaluate", manifest, "--log", tmp_path / "log", "--labels", labels, *options)

    return run


@pytest.mark.lengthy
def test_shuffled_labels_are_joined_and_weights_are_refitted(evaluate: Run, manifest: Path, tmp_path: Path) -> None:
    lines = ["Request ID,seen,label", *(f"{i:04},today,{TRUTH[i]}" for i in RANDOM.permutation(len(TRUTH)))]
    done = evaluate(
        [make_row(i) for i in range(len(TRUTH))], lines, "--write", "-o", "json", "--html", tmp_path / "r.html"
    )
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert [member["score"] for member in report["members"]] == [1, np.mean(BAD.argmax(1) == TRUTH)]
    assert report["ensemble"]["score"] == np.mean((GOOD + BAD).argmax(1) == TRUTH)  # not the logged combination
    big, small = next(yaml.safe_load_all(manifest.read_text()))["spec"]["members"]
    assert big["weight"] > 2 * small["weight"] and "frontier" not in report


@pytest.mark.lengthy
def test_unusable_rows_and_labels_are_counted_and_skipped(evaluate: Run) -> None:
    rows = [make_row(i) for i in range(2, 10)]
    rows += [make_row(0, **{"output_y@small": None}), make_row(1, **{"sha256@big": "c" * 64})]
    rows += [make_row(2), make_row(20, id="0003"), make_row(21), make_row(22, id="0006", ensemble="other")]
    lines = [f"{i:04},{TRUTH[i]}" for i in (*range(10), 4, 30, 31)] + [f"0005,{(TRUTH[5] + 1) % 3}", "0021,", "6,1"]
    done = evaluate(rows, ["id,outcome", *lines], "-o", "json")
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    ones = ("repeatedLabels", "conflictingLabels", "incompleteRows", "otherModelRows", "repeatedRows")
    assert report["log"] == {"loggedRows": 13, "unmatchedLabels": 3, "conflictingRows": 1} | dict.fromkeys(ones, 1)
    assert report["rows"] == 6 and report["members"][0]["score"] == 1
    assert all(f"'{i:04}'" in done.stderr for i in (0, 1, 2, 3, 4, 5, 30))


@pytest.mark.lengthy
def test_rows_of_one_request_are_joined_by_their_index(evaluate: Run) -> None:
    rows = [make_row(i, id="batch", row=i) for i in range(8)]
    done = evaluate(rows, ["label,row,id", *(f"{TRUTH[i]},{i},batch" for i in range(7, 1, -1))])
    assert done.returncode == 0 and "6 of 8 logged rows" in done.stderr
    assert "the best member, big, has 100.0%" in done.stdout and "time per row" not in done.stdout


@pytest.mark.lengthy
@pytest.mark.parametrize("is_local", [True, False])
def test_unpinned_member_selects_rows_of_its_file_or_of_the_newest(
    evaluate: Run, manifest: Path, is_local: bool
) -> None:
    text = manifest.read_text().replace(f", sha256: {'a' * 64}", "", 1)
    manifest.write_text(text.replace("https://nowhere/big", "file://./big.onnx") if is_local else text)
    manifest.with_name("big.onnx").write_bytes(b"old")
    old = hashlib.sha256(b"old").hexdigest()
    rows = [make_row(i, **({"sha256@big": old} if i < 6 else {})) for i in range(10)]
    done = evaluate(rows, ["id,label", *(f"{i:04},{TRUTH[i]}" for i in range(10))], "-o", "json")
    assert json.loads(done.stdout)["rows"] == (6 if is_local else 4)


@pytest.mark.lengthy
def test_cascade_is_tuned_from_log_and_profiles(evaluate: Run, manifest: Path) -> None:
    lines = ["id,label", *(f"{i:04},{label}" for i, label in enumerate(TRUTH))]
    done = evaluate([make_row(i) for i in range(len(TRUTH))], lines, "--agreement", "0.95", "--write")
    assert done.returncode == 0, done.stderr
    assert next(yaml.safe_load_all(manifest.read_text()))["spec"]["combination"]["cascade"]["thresholds"]


@pytest.mark.parametrize(
    ("changes", "lines", "cause"),
    [
        ({}, "key,label 0001,1", "expected one `id`"),
        ({}, "id,first,second 0001,1,2", "`label`"),
        ({}, "id,row,label 0001,-1,1", "column 'row'"),
        ({}, "id,label 1,1", "no label in"),
        ({}, "id,label 0001,7", "classes 0 to 2"),
        ({"row": 1}, "id,label 0001,1", "add a column `row`"),
        ({"ensemble": "other"}, "id,label 0001,1", "ensemble 'pair'"),
        ({"output_y@big": [0.5, 0.5]}, "id,label 0001,1", "shape [2], expected [3]"),
    ],
)
def test_mismatch_is_an_error(evaluate: Run, changes: dict[str, Any], lines: str, cause: str) -> None:
    done = evaluate([make_row(i, **changes) for i in range(2)], lines.split())
    assert done.returncode == 65 and cause in done.stderr


@pytest.mark.parametrize("options", [(), ("--log", "a"), ("--log", "a", "--labels", "b", "--data", "c")])
def test_one_source_is_required_and_log_requires_labels(ensemblectl: Run, manifest: Path, options: list[str]) -> None:
    done = ensemblectl("evaluate", manifest, *options)
    assert done.returncode == 2 and "--log" in done.stderr


def test_relative_directory_is_beside_the_manifest(manifest: Path) -> None:
    text = manifest.read_text().replace("  inputs:", "  serving: {predictionLog: {uri: file://./log}}\n  inputs:")
    log = load_manifest(text, folder="/srv/digits").ensemble.spec.serving.prediction_log
    assert log is not None and log.uri == "file:///srv/digits/log"
