"""Listing a dataset, splitting it into work units and reading them."""

from __future__ import annotations

import io
import json
import os
import random
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from ensemble_runtime.data.tables.batches import Selection, TableReader
from ensemble_runtime.data.tables.csv import rows as csv_rows
from ensemble_runtime.data.tables.parsing import ignore_warning
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import StorageError
from ensemblectl.data.files import read_rows
from ensemblectl.data.readers import arrays, arrow_tables, json_tables
from ensemblectl.data.readers.formats import TextFormat
from ensemblectl.running.score.dataset import Dataset, RowError, list_dataset, read_unit


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(csv_rows, "_BATCH_CELLS", 64)
    monkeypatch.setattr(csv_rows, "_MIN_BATCH_ROWS", 1)
    for module, name in ((arrays, "_BATCH_BYTES"), (arrow_tables, "_BATCH_BYTES"), (json_tables, "_BATCH_CHARACTERS")):
        monkeypatch.setattr(module, name, 1000)


class AllColumns:
    """Stands for a schema that needs the columns of each file."""

    def select(self, reader: TableReader) -> Selection:
        return Selection(reader.names)


class Chunk(NamedTuple):
    file: str
    rows: np.ndarray
    columns: dict[str, np.ndarray]
    errors: list[RowError]


def read_dataset(dataset: Dataset) -> list[Chunk]:
    chunks = []
    for unit in dataset.units:
        name = unit.files[0].name
        for batch, _ in read_unit(unit, AllColumns(), TextFormat(), ignore_warning):
            errors = [RowError(name, row, reason) for row, reason in batch.errors.items()]
            chunks.append(Chunk(name, batch.rows, batch.columns, errors))
    return chunks


def read_all(*patterns: Path | str) -> list[Chunk]:
    return read_dataset(list_dataset([str(pattern) for pattern in patterns]))


def join(chunks: list[Chunk], name: str) -> np.ndarray:
    return np.concatenate([np.asarray(chunk.columns[name]) for chunk in chunks if len(chunk.rows)])


@pytest.mark.parametrize("seed", range(10))
def test_parquet_units_cover_every_row_once(tmp_path: Path, seed: int) -> None:
    rng, expected = random.Random(seed), []
    for name in ("2.parquet", "10.parquet", "11.parquet"):
        first = 0
        with pq.ParquetWriter(tmp_path / name, pa.schema({"x": pa.int64()})) as writer:
            for count in [*rng.choices([0, 1, 100, 700], k=rng.randrange(8)), 300, 0]:
                writer.write_table(pa.table({"x": np.arange(first, first := first + count)}))
        expected += [(name, row) for row in range(first)]
    chunks = read_all(tmp_path / "*.parquet", tmp_path / "2.parquet")
    assert [(chunk.file, row) for chunk in chunks for row in chunk.rows] == expected
    assert join(chunks, "x").tolist() == [row for _, row in expected]
    assert list_dataset([str(tmp_path)]).rows == len(expected)


def test_parquet_file_is_split_by_row_group(tmp_path: Path) -> None:
    pq.write_table(pa.table({"x": np.arange(1000)}), tmp_path / "a.parquet", row_group_size=200)
    assert [unit.row_groups for unit in list_dataset([str(tmp_path)]).units] == [(0, 1), (2, 3), (4,)]


@pytest.mark.parametrize("name", ["a.npy", "fortran.npy", "a.npz", "a.csv", "utf16.tsv", "a.jsonl", "a.json", "plain"])
def test_chunks_equal_the_rows_that_predict_reads(tmp_path: Path, name: str) -> None:
    x, file = np.arange(1400).reshape(700, 2) / 4, tmp_path / name
    if name.endswith(".npy"):
        np.save(file, np.asfortranarray(x) if "fortran" in name else x)
    elif name.endswith(".npz"):
        np.savez(file, x=x)
    elif "json" in name:
        records = [{"a": a} | ({"b": b} if a < 9 else {}) for a, b in x]
        file.write_text(json.dumps(records, indent=1) if name == "a.json" else "\n".join(map(json.dumps, records)))
    elif "utf16" in name:
        file.write_text("a\tb\r\n" + "".join(f"{a}\t{b}\r\n" for a, b in x).replace(".", ","), "utf-16")
    else:
        file.write_text("Title\n,a,b,c\n" + "".join(f'{i},{a},{b},"two\nlines"\n' for i, (a, b) in enumerate(x)))
    chunks = read_all(file)
    assert (len(chunks) == 1) == (name in ("fortran.npy", "a.npz", "a.json"))
    assert np.concatenate([chunk.rows for chunk in chunks]).tolist() == list(range(700))
    for column, values in read_rows(file).items():
        np.testing.assert_array_equal(join(chunks, column), values)


@pytest.mark.parametrize(
    ("name", "text"),
    [("a.csv", "a,b\n0,0\n1\n2,2\n3,3,3\n4,4\n"), ("a.jsonl", '{"a":0}\n{"a":\n{"a":2}\n\nx\n{"a":4}\n')],
)
def test_malformed_rows_are_reported_and_the_rest_is_read(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    chunks = read_all(tmp_path)
    assert join(chunks, "a").tolist() == [row for chunk in chunks for row in chunk.rows] == [0, 2, 4]
    assert [(error.file, error.row) for chunk in chunks for error in chunk.errors] == [(name, 1), (name, 3)]


def test_decimal_mark_holds_for_the_whole_file(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("a;b\n0,5;1\n" + "1.000;1\n" * 200)
    assert join(read_all(tmp_path), "a").tolist() == [0.5] + [1000] * 200


def test_images_are_listed_in_natural_order(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    names = ["_DSC.JPG", *(f"cats/{i}.png" for i in range(40))]
    for name in (*names, ".hidden/1.png", "labels.csv", "out/plot.png"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    (tmp_path / "link.png").symlink_to(tmp_path / "cats/1.png")
    dataset = list_dataset([str(tmp_path)], exclude=str(tmp_path / "out"))
    assert [file.name for unit in dataset.units for file in unit.files] == [*names, "link.png"]
    assert [unit.rows for unit in dataset.units] == [16, 16, 10]
    assert dataset.units[0].files[1].read() == b"cats/0.png"
    assert "labels.csv" in capsys.readouterr().err
    (tmp_path / "_DSC.JPG").unlink()
    with pytest.raises(StorageError, match="_DSC"):
        dataset.units[0].files[0].read()


def test_no_folder_is_left_out_silently(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "day").mkdir()
    for name in ("day/a.csv", "_b.csv", "_SUCCESS"):
        (tmp_path / name).write_text("a\n1\n")
    (tmp_path / "link").symlink_to(tmp_path / "day")
    assert [chunk.file for chunk in read_all(tmp_path)] == ["day/a.csv"]
    assert capsys.readouterr().err.endswith("skipping _b.csv, link\n")
    monkeypatch.setattr("os.access", lambda path, _: not path.endswith("day"))  # root can read any folder
    with pytest.raises(StorageError, match="day"):
        read_all(tmp_path)


def test_changed_file_changes_the_fingerprint_and_fails_the_read(tmp_path: Path) -> None:
    (file := tmp_path / "a[1].csv").write_text("a\n1\n")
    before = list_dataset([str(file)])
    assert list_dataset([str(tmp_path)]).fingerprint == before.fingerprint
    file.write_text("a\n2\n")
    os.utime(file, (1, 1))
    assert list_dataset([str(file)]).fingerprint != before.fingerprint
    with pytest.raises(DataError, match="changed"):
        read_dataset(before)


def test_standard_input_is_identified_by_its_content(monkeypatch: pytest.MonkeyPatch) -> None:
    fingerprints = []
    for text in (b"a\n1\n", b"a\n1\n", b"a\n2\n"):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text)))
        fingerprints.append((dataset := list_dataset(["-"])).fingerprint)
    assert fingerprints[0] == fingerprints[1] != fingerprints[2]
    assert read_dataset(dataset)[0].columns["a"].tolist() == [2]


@pytest.mark.parametrize(
    ("patterns", "reason"),
    [
        (["*.none"], "no images or data files"),
        (["missing.csv"], "No such file"),
        (["a.pkl"], "pickle"),
        (["a.parquet"], "not Parquet"),
        (["a.png", "a.csv"], "both images and tables"),
        (["empty.csv"], "no rows"),
        (["cut.npy"], "truncated"),
        (["uneven.npz"], "rows"),
    ],
)
def test_unusable_data_is_rejected(tmp_path: Path, patterns: list[str], reason: str) -> None:
    for name in ("a.pkl", "a.parquet", "a.png", "a.csv"):
        (tmp_path / name).write_text("a\n1\n")
    (tmp_path / "empty.csv").touch()
    np.save(tmp_path / "cut.npy", np.zeros((100, 2)))
    os.truncate(tmp_path / "cut.npy", 500)
    np.savez(tmp_path / "uneven.npz", a=np.zeros(2), b=np.zeros(3))
    with pytest.raises(DataError, match=reason):
        read_all(*(tmp_path / pattern for pattern in patterns))
