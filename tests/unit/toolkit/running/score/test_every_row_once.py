"""Random typed tables, split into files of every format and damaged: each row has one result, or the run fails."""

from __future__ import annotations

import io
import json
import random
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from ensemble_runtime.config import Datatype
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.files import find_sources
from ensemblectl.data.inputs import DataOptions, read_inputs

FEATURES = ("amount", "count", "flag", "region")
FORMATS = ("csv", "tsv", "jsonl", "json", "parquet", "npz")
CODECS = {"": None, ".gz": "gzip", ".zst": "zstd"}
NOTES = ("plain", "a, b; c", 'say "hi"', "two\nlines", "1,5", "Total", "", "größe\u2028")
Row = dict[str, Any]


@dataclass
class Written:
    """A file, and what a reader must make of it."""

    name: str
    rows: list[Row]
    bad_rows: set[int] = field(default_factory=set)
    is_broken: bool = False
    """The damage affects more than one row, so the run must fail."""


def make_row(rng: random.Random, number: int, *, has_text_id: bool) -> Row:
    def or_missing(value: Any) -> Any:
        return None if rng.random() < 0.2 else value

    text_id = rng.choice(["00{}", " {} ", "e\u0301{}", "{},x", "{}.50"]).format(number)
    return {
        "id": text_id if has_text_id else 2**60 + number,
        "amount": or_missing(rng.randrange(-(10**6), 10**6) / 16 + 1 / 16 / 2),
        "count": or_missing(rng.randrange(2**40)),
        "flag": or_missing(rng.random() < 0.5),
        "region": rng.randrange(3),
        "note": rng.choice(NOTES),
        "created": datetime(2024, 1, 1 + number % 28),
        "meta": {"tags": ["x"] * rng.randrange(3)},
    }


def encode_lines(rng: random.Random, written: Written, columns: list[str], kind: str, damage: str) -> bytes:
    """Write CSV with pandas, or JSON Lines as Spark does, and damage one line."""
    delimiter = rng.choice(",;") if kind == "csv" else "\t"
    victim = rng.randrange(len(written.rows))
    lines = []
    for number, row in enumerate(written.rows):
        cells = {name: row[name] for name in columns}
        row_damage = damage if number == victim else ""
        if row_damage == "cell":
            cells["amount"] = "unknown"
        if kind == "jsonl":
            present = {name: value for name, value in cells.items() if value is not None}
            line = json.dumps(present, default=str, ensure_ascii=False) + "\n"
            line = line[: rng.randrange(1, len(line) - 1)] + "\n" if row_damage == "line" else line
        else:
            line = pd.DataFrame([cells], dtype=object).to_csv(sep=delimiter, header=False, index=False)
            line = f"1{delimiter}2\n" if row_damage == "line" else line
        lines.append(line + "\n" * (rng.random() < 0.1))
    if damage in ("cell", "line"):
        written.bad_rows.add(victim)
    if kind == "jsonl":
        return "".join(lines).encode()
    if damage == "quote":
        lines.insert(victim, f'1{delimiter}"never closed\n')
        written.is_broken = True
    trailer = (delimiter * (len(columns) - 1) + "\n") * rng.randrange(3)
    return (delimiter.join(columns) + "\n" + "".join(lines) + trailer).encode()


def encode_whole(rng: random.Random, rows: list[Row], columns: list[str], kind: str) -> bytes:
    file = io.BytesIO()
    values = {name: [row[name] for row in rows] for name in columns}
    if kind == "json":
        document = rng.choice([values, [{name: row[name] for name in columns} for row in rows]])
        return json.dumps(document, default=str, indent=rng.choice([None, 1]), ensure_ascii=False).encode()
    if kind == "parquet":
        pq.write_table(pa.table(values), file, row_group_size=rng.choice([3, 1000]))
    else:
        np.savez(file, **{name: np.array(x, float if name in FEATURES else None) for name, x in values.items()})
    return file.getvalue()


def write_file(rng: random.Random, index: int, first_id: int, *, may_damage: bool) -> Written:
    kind = rng.choice(FORMATS)
    suffix = rng.choice(list(CODECS))
    has_text_id = rng.random() < 0.5
    rows = [make_row(rng, first_id + i, has_text_id=has_text_id) for i in range(rng.randrange(3, 30))]
    columns = rng.sample(list(rows[0]), len(rows[0]))
    folder = f"{index}"
    if rng.random() < 0.3:
        rows = [row | {"region": rows[0]["region"]} for row in rows]
        columns.remove("region")
        folder += f"/region={rows[0]['region']}"
    rows[0] |= {"amount": 0.5, "count": 1, "flag": True}  # each key occurs, even if one line is cut
    rows[1] |= {"amount": 1.5, "count": 2, "flag": False}
    written = Written(f"{folder}/rows.{kind}{suffix}", rows)
    damage = rng.choices(["", "cell", "line", "quote", "cut"], [6, 4, 4, 1, 1])[0] if may_damage else ""
    is_lines = kind in ("csv", "tsv", "jsonl")
    content = encode_lines(rng, written, columns, kind, damage) if is_lines else encode_whole(rng, rows, columns, kind)
    if suffix:
        content = pa.compress(content, CODECS[suffix], asbytes=True)
    if damage == "cut" and (suffix or not is_lines):
        content = content[: rng.randrange(12, len(content) - 9)]
        written.is_broken = True
    path = Path("data", written.name)
    path.parent.mkdir(parents=True)
    path.write_bytes(content)
    return written


def list_features(rows: list[Row]) -> np.ndarray:
    return np.array([[row[name] for name in FEATURES] for row in rows], float)


@pytest.mark.parametrize("seed", range(80))
def test_each_row_is_scored_or_listed_once_or_the_run_fails(score: Any, seed: int) -> None:
    rng = random.Random(seed)
    files = [write_file(rng, i, 100 * i, may_damage=seed % 4 != 0) for i in range(rng.randrange(1, 5))]
    broken = [file.name for file in files if file.is_broken]
    if broken:
        with pytest.raises(DataError) as raised:
            score("id", columns=FEATURES, width=4)
        assert str(raised.value).startswith(tuple(broken))
        assert not Path("out/_SUCCESS").exists()
        return

    summary = score("id", columns=FEATURES, width=4)

    good = [row for file in files for number, row in enumerate(file.rows) if number not in file.bad_rows]
    output = pq.read_table("out")
    assert list(map(str, output["id"].to_pylist())) == [str(row["id"]) for row in good]
    np.testing.assert_array_equal(np.array(output["y"].to_pylist()), list_features(good))
    bad = [(file.name, number) for file in files for number in file.bad_rows]
    errors = map(json.loads, Path("out/_errors.jsonl").read_text().splitlines()) if bad else []
    assert [(error["file"], error["row"]) for error in errors] == bad
    assert summary["code"] == (3 if bad else 0)
    counts = [(entry["file"], entry["rowsRead"], entry["badRows"]) for entry in summary["files"]]
    assert counts == [(file.name, len(file.rows), len(file.bad_rows)) for file in files]
    assert json.loads(Path("out/_SUCCESS").read_text())["files"] == summary["files"]

    # `predict` and `evaluate` read the same values, and fail on a bad row.
    model = ServedModel("", "echo", (TensorMetadata("x", Datatype.FP64, (4,), columns=FEATURES),), 64, None)
    if bad:
        with pytest.raises(DataError):
            read_inputs(find_sources(Path("data")), model, DataOptions())
    else:
        inputs, _ = read_inputs(find_sources(Path("data")), model, DataOptions())
        np.testing.assert_array_equal(inputs["x"], list_features(good))
