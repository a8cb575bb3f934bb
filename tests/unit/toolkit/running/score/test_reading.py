"""What `score` makes of datasets as they are stored: one schema, exact ids, and no row or file left out."""

from __future__ import annotations

import gzip
import json
import logging
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from ensemble_runtime.errors import DataError
from ensemblectl.data import ids as id_types
from ensemblectl.running.local.runtime_log import filter_log
from ensemblectl.running.score import tensor_stream
from ensemblectl.running.score.parts import RowCountError

NAN = float("nan")


def write(name: str, content: str | dict[str, Any]) -> None:
    path = Path("data", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, str):
        path.write_text(content)
    else:
        pq.write_table(pa.table(content), path)


def read_column(name: str) -> list[Any]:
    return pq.read_table("out")[name].to_pylist()


def test_separator_lines_are_rows_between_records_and_ignored_at_the_end(score: Any) -> None:
    write("a.csv", "a,b\n,\n1,2\n\n,\n3,4\n,\n,\n")
    summary = score()
    np.testing.assert_array_equal(read_column("y"), [[NAN, NAN], [1, 2], [NAN, NAN], [3, 4]])
    assert read_column("row") == [0, 1, 2, 3]
    assert "missing values: 2, such as line 2" in summary["stderr"]
    assert "ignored: 2, from line 7" in summary["stderr"]


def test_missing_value_of_a_single_column_is_a_row(score: Any) -> None:
    pd.DataFrame({"a": [1, None, 3, None]}).to_csv("data/a.csv", index=False)
    score(columns=("a",), width=1)
    np.testing.assert_array_equal(read_column("y"), [[1], [NAN], [3], [NAN]])


@pytest.mark.parametrize("rest", ["", "3,4,ok\n" * 50, '3,4,ok\n5,6,"another one\n7,8,ok\n'])
def test_unclosed_quote_fails_the_run(score: Any, rest: str) -> None:
    write("a.csv", f'a,b,note\n1,2,ok\n1,2,"call back\n{rest}')
    with pytest.raises(DataError, match="line 3 opens a quote"):
        score()


def test_rows_between_two_stray_quotes_are_reported(score: Any) -> None:
    write("a.csv", 'a,b,note\n1,2,"big\n3,4,ok\n5,6,size 5"\n7,8,ok\n')
    assert "lines 2 to 4 look like rows" in score()["stderr"]


def test_row_of_totals_is_a_bad_row_unless_it_lacks_the_sums(score: Any) -> None:
    rows = "".join(f"x,{row},2\n" for row in range(100))
    write("1.csv", f"kind,a,b\n{rows}Total,7,2\n")
    write("2.csv", f"kind,a,b\n{rows}Total,4950,200\n")
    write("3.csv", f"kind,a,b\n{rows}x,4950,200\n")
    assert [(file["rows"], file["badRows"]) for file in score()["files"]] == [(101, 0), (100, 1), (101, 0)]
    assert "line 102 holds totals" in Path("out/_errors.jsonl").read_text()


def test_later_decimal_comma_cannot_change_the_mark_within_a_file(score: Any) -> None:
    write("a.csv", "a,b\n" + "1.234,1\n" * 100 + '"1,5",1\n')
    with pytest.raises(DataError, match="different decimal marks"):
        score()


def test_unused_column_cannot_fail_the_run(score: Any) -> None:
    write("a.csv", f'a,b,list,text\n1.5,2,"1,5",{"x" * 200_000}\n')
    assert score()["rows"] == 1


@pytest.mark.parametrize("shards", [[None], ["1/2", "0/2"]])
def test_positions_are_taken_from_the_first_file_only(score: Any, shards: list[str | None]) -> None:
    write("1.parquet", {"p": [1], "q": [2]})
    write("2.csv", "Q,P,other\n2,1,9\n")
    for shard in shards:
        score(columns=(), shard=shard)
    assert read_column("y") == [[1, 2], [1, 2]]


def test_file_with_other_columns_is_rejected(score: Any) -> None:
    write("1.parquet", {"p": [1], "q": [2]})
    write("2.parquet", {"p": [1], "r": [2]})
    with pytest.raises(DataError, match=r"2\.parquet: .*missing columns: q;.* 1\.parquet"):
        score(columns=())


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (pa.array([7]), pa.array(["007"]), ["7", "007"]),
        (pa.array([7], pa.int32()), pa.array([2**60 + 1]), [7, 2**60 + 1]),
        (pa.array([-1]), pa.array([2**64 - 1], pa.uint64()), ["-1", str(2**64 - 1)]),
        (pa.array([0.5]), pa.array([2**60 + 1]), ["0.5", str(2**60 + 1)]),
        (pa.array([None]), pa.array([7]), [None, 7]),
        (pa.array(["a"]).dictionary_encode(), pa.array(["b"], pa.large_string()), ["a", "b"]),
    ],
)
def test_ids_get_one_type_that_keeps_their_values(score: Any, first: Any, second: Any, expected: list[Any]) -> None:
    write("1.parquet", {"id": first, "a": [1], "b": [2]})
    write("2.parquet", {"ID": second, "a": [1], "b": [2]})
    score("id")
    assert read_column("id") == expected


def test_ids_keep_spaces_and_null(score: Any) -> None:
    write("1.csv", 'a,id,b\n1, x ,2\n1," y",2\n')
    write("2.csv", "a, id, b\n1, padded, 2\n")
    write("3.jsonl", '{"id": null, "a": 1, "b": 2}\n{"id": "", "a": 1, "b": 2}\n')
    score("id")
    assert read_column("id") == [" x ", " y", "padded", None, ""]


def test_part_with_the_id_type_of_its_own_file_is_redone(score: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    write("1.parquet", {"id": [7], "a": [1], "b": [2]})
    write("2.parquet", {"id": ["007"], "a": [1], "b": [2]})
    with monkeypatch.context() as patch:  # as earlier releases wrote it
        patch.setattr(id_types.IdSchema, "convert", lambda _, ids, __: {"id": ids[0]})
        score("id")
    assert score("id")["resumedRows"] == 1
    assert read_column("id") == ["7", "007"]


def test_partitions_are_features_and_ids(score: Any) -> None:
    frame = pd.DataFrame({"a": [1.0, 2.0], "b": [3, None], "shop": ["007", "a/b"], "day": [1, 2]})
    pq.write_to_dataset(pa.table(frame), "data", partition_cols=["shop", "day", "b"])
    score("shop", "day")
    assert (read_column("shop"), read_column("day")) == (["007", "a/b"], [1, 2])
    np.testing.assert_array_equal(read_column("y"), [[1, 3], [2, NAN]])


def test_partitions_are_not_taken_by_position(score: Any) -> None:
    write("year=2024/a.parquet", {"p": [1], "q": [2]})
    score(columns=())
    assert read_column("y") == [[1, 2]]


def test_key_of_json_lines_may_first_appear_in_a_later_line_or_file(score: Any) -> None:
    write("1.jsonl", '{"a": 1}\n{"a": \n' + '{"a": 1, "meta": {"k": []}}\n' * 100)
    write("2.jsonl", '{"a": 1}\n' * 100 + '{"b": 2}\n')
    summary = score()
    assert (summary["rows"], summary["badRows"]) == (202, 1)
    np.testing.assert_array_equal(read_column("y"), [[1, NAN]] * 201 + [[NAN, 2]])
    assert "1.jsonl: no line has the key 'b'" in summary["stderr"]


@pytest.mark.parametrize(
    ("lines", "message"),
    [(['{"a": 1}'], "missing columns: b"), (['{"a": 1, "b": 2}', '{"other": 1}'], "1.jsonl: missing columns")],
)
def test_json_lines_without_the_keys_are_rejected(score: Any, lines: list[str], message: str) -> None:
    for i, line in enumerate(lines):
        write(f"{i}.jsonl", line + "\n")
    with pytest.raises(DataError, match=message):
        score()


def test_lists_of_different_lengths_are_scored(score: Any) -> None:
    write("a.parquet", {"x": [[1.0], [2.0, 3.0], [4.0]]})
    write("b.jsonl", "[5]\n[6, 7]\n")
    assert score(columns=(), width=2)["badRows"] == 3
    assert read_column("y") == [[2, 3], [6, 7]]


def test_folder_is_read_with_its_compressed_linked_and_unnamed_files(score: Any, tmp_path: Path) -> None:
    write("empty.csv", "a,b\n")
    write("part-00000", "a,b\n1,2\n")
    write("README.md", "no data")
    Path("data/day.csv.gz").write_bytes(gzip.compress(b"a,b\n1,2\n") + gzip.compress(b"3,4\n"))
    write("../elsewhere/a.csv", "a,b\n1,2\n")
    Path("data/link").symlink_to(tmp_path / "elsewhere")
    Path("elsewhere/back").symlink_to(tmp_path / "data")
    counts = {file["file"]: file["rowsRead"] for file in score()["files"]}
    assert counts == {"day.csv.gz": 2, "empty.csv": 0, "link/a.csv": 1, "part-00000": 1}


@pytest.mark.parametrize(
    ("readable", "other"), [("a.csv", "b.xlsx"), ("a.csv", "b.csv.xz"), ("a.csv", "b.csv.1"), ("a.png", "b.dng")]
)
def test_data_file_that_cannot_be_read_fails_the_run(score: Any, readable: str, other: str) -> None:
    write(readable, "a,b\n1,2\n")
    write(other, "a,b\n1,2\n")
    with pytest.raises(DataError, match=f"cannot read {re.escape(other)}"):
        score()


@pytest.mark.parametrize("damaged", ["part-000000.parquet", "_state/000000-*"])
def test_damaged_part_or_record_is_computed_again(score: Any, damaged: str) -> None:
    write("1.csv", "a,b\n1,2\nx,2\n")
    write("2.csv", "a,b\n3,4\n")
    score()
    (file,) = Path("out").glob(damaged)
    file.write_bytes(file.read_bytes()[:20])
    leftover = Path("out/.part-000001.parquet.0123.tmp")
    leftover.touch()

    summary = score()

    assert (summary["resumedRows"], summary["rows"], summary["badRows"]) == (1, 2, 1)
    assert "part-000000.parquet is damaged" in summary["stderr"]
    assert read_column("y") == [[1, 2], [3, 4]]
    assert json.loads(Path("out/_errors.jsonl").read_text())["row"] == 1
    assert not leftover.exists()


def test_row_that_the_reader_loses_fails_the_run(score: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    read_unit = tensor_stream.read_unit

    def forget_errors(*arguments: Any) -> Iterator[Any]:
        return ((replace(batch, errors={}), selection) for batch, selection in read_unit(*arguments))

    write("a.csv", "a,b\n1,2\n3\n5,6\n")
    monkeypatch.setattr(tensor_stream, "read_unit", forget_errors)
    with pytest.raises(RowCountError):
        score()
    assert not list(Path("out").glob("[p_][aS]*"))


def test_row_that_is_neither_scored_nor_listed_fails_the_run(score: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    write("a.csv", "a,b\n1,2\nx,4\n5,6\n")
    monkeypatch.setattr(tensor_stream.TensorStream, "_add_error", lambda *_: None)
    with pytest.raises(RowCountError, match="expected 3"):
        score()
    assert not Path("out/_SUCCESS").exists()


def test_runtime_warnings_are_printed_once_and_errors_unchanged() -> None:
    warning = {"level": "WARNING", "message": "member 'a' computes in FP32"}
    error = json.dumps({"level": "ERROR", "message": "failed"})
    repeated = json.dumps({"level": "WARNING", "message": "combination failed for a batch; retrying"})
    lines = [json.dumps(warning | {"process": 1}), error, json.dumps(warning | {"process": 2}), repeated, "crash\n"]
    assert list(filter_log(lines)) == [
        (logging.WARNING, "member 'a' computes in FP32"),
        (logging.ERROR, error),
        (logging.ERROR, "crash"),
    ]
