"""Rewritten column names, words that look like nulls, and files whose names mislead."""

from __future__ import annotations

import bz2
import gzip
import lzma
import pickle
from random import Random

import pandas as pd
import pytest
from pydantic import ValidationError

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.data.saved_objects import identify_saved_object
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.csv.reader import read_table
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.server.gateway.protocol.columns import Field
from ensemble_runtime.server.gateway.protocol.decoder import FieldMatcher
from ensemble_runtime.server.gateway.ui.form import read_first_row
from ensemblectl.data.files import TextFormat, read_rows
from ensemblectl.data.labels import split_labels

TEXTS = {"name": "x", "datatype": "BYTES", "shape": [2], "columns": ["pool_(type)", "city"]}
TEXTS |= {"columnTypes": ["String", "String"], "literalValues": {"pool_(type)": ["None"]}}


def test_names_of_lightgbm_find_their_columns():
    random = Random(0)
    for _ in range(300):
        names = [f"{i}".join("".join(random.choices("aB (/-.é", k=3)) for _ in range(2)) for i in range(5)]
        rewritten = [name.replace(" ", "_") for name in names]
        for header in (names, [name.strip() for name in names]):
            assert find_columns(rewritten, header[::-1]) == dict(zip(rewritten, header, strict=True))


@pytest.mark.parametrize(
    ("wanted", "found"), [(["id"], ["_id"]), (["a_(+)"], ["a (-)"]), (["a_b"], ["a b", "a-b"]), (["_a", "a_"], ["a"])]
)
def test_different_or_ambiguous_names_do_not_match(wanted, found):
    assert not find_columns(wanted, found)


def test_gateway_matches_the_names_of_lightgbm():
    spec = TensorSpec(name="x", datatype="FP32", shape=(2,), columns=("length_(cm)", "_age"))
    fields = {name: Field((1,), None, [1.5]) for name in (" age", "length (cm)")}
    assert FieldMatcher([spec]).match(fields).names == (["length (cm)", " age"],)


def test_web_ui_keeps_a_word_only_in_its_column():
    row = read_first_row(b"city,Pool (type)\nNone,None\n", [TensorSpec.model_validate(TEXTS)])
    assert row["inputs"] == {"x": ["None", ""]}


def test_literal_values_follow_columns_that_are_chosen_by_position():
    schema = TableSchema([TensorSpec.model_validate(TEXTS)], ["b", "a"])
    columns = read_table("a,b\nNone,None\nOslo,NA\n", "rows", schema=schema)
    assert schema.to_inputs(columns)["x"].tolist() == [["None", ""], ["", "Oslo"]]


def test_literal_values_of_an_unknown_column_are_rejected():
    with pytest.raises(ValidationError, match="`literalValues`: got 'pool'"):
        TensorSpec.model_validate(TEXTS | {"literalValues": {"pool": ["None"]}})


def test_class_named_none_is_a_label_among_numbers(tmp_path):
    (tmp_path / "y.csv").write_text("grade\n1\nNone\n2\n")
    _, labels = split_labels({}, str(tmp_path / "y.csv"), TextFormat(), ("1", "2", "None"))
    assert labels.tolist() == ["1", "None", "2"]


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("rows.csv", lambda frame, path: frame.to_parquet(path)),
        ("rows.txt", lambda frame, path: frame.to_json(path, orient="records")),
        ("rows.txt", lambda frame, path: frame.to_json(path, orient="records", lines=True)),
        ("rows.csv", lambda frame, path: frame.to_csv(path, index=False)),
    ],
)
def test_content_decides_the_format_of_a_table(name, write, tmp_path):
    columns = {"PAR1": [1, 2], "PAR2": [3, 4]}
    write(pd.DataFrame(columns), tmp_path / name)
    assert {key: values.tolist() for key, values in read_rows(tmp_path / name).items()} == columns


@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress])
def test_damaged_pickle_is_identified_without_an_exception(compress, tmp_path):
    random, path = Random(0), tmp_path / "saved"
    content = compress(pickle.dumps({"origin": "sklearn.tree", "values": list(range(20))}))
    path.write_bytes(content)
    assert identify_saved_object(path).class_name == "dict"
    for _ in range(100):
        damaged = bytearray(content[: random.randint(1, len(content))])
        damaged[random.randrange(len(damaged))] = random.randrange(256)
        path.write_bytes(damaged)
        identify_saved_object(path)
