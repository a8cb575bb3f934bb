"""Every command reads the same records from a table, however it was saved."""

from __future__ import annotations

import csv
import gzip
import json
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.csv import rows as csv_rows
from ensemble_runtime.data.tables.file_records import KnownColumns, read_csv_request
from ensemble_runtime.data.tables.parsing import ignore_warning
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemble_runtime.server.gateway.errors import RequestError
from ensemble_runtime.server.gateway.protocol.layouts import CsvBodyReader
from ensemblectl.checking.verify.commands import RowsFile
from ensemblectl.checking.verify.references.libraries.frames import restore_strings
from ensemblectl.checking.verify.references.user_files import read_user_rows
from ensemblectl.data.files import TextFormat, find_sources, read_selected, read_typed_rows
from ensemblectl.data.function_records import read_records
from ensemblectl.data.sources import Source, read_batches, resolve_schema
from ensemblectl.saving.reading.data_files import read_data

RECORDS = [
    {"town": "Köln, Süd", "postcode": "01234", "rooms": 3, "price": 1234.5, "day": "2024-03-01"},
    {"town": 'The "Keep"', "postcode": "20095", "rooms": 1, "price": None, "day": "2024-03-02"},
    {"town": "Łódź", "postcode": "00501", "rooms": 12, "price": -0.25, "day": "2024-12-31"},
]
TABLE = pd.DataFrame(RECORDS)
NAMES = list(TABLE.columns)
TEXT_TYPES = {"town": "String", "postcode": "String", "price": "Float", "day": "Date"}
INPUTS = [
    TensorSpec(name="texts", datatype="BYTES", shape=[4], columns=[*TEXT_TYPES], columnTypes=[*TEXT_TYPES.values()]),
    TensorSpec(name="numbers", datatype="FP64", shape=[1], columns=["rooms"], columnTypes=["Integer"]),
]
CSV = TABLE.to_csv(index=False)
HEADER, *LINES = CSV.splitlines(keepends=True)
TEXTS = {
    "plain.csv": CSV,
    "index.csv": TABLE.to_csv(),
    "quoted.csv": TABLE.to_csv(index=False, quoting=csv.QUOTE_ALL),
    "tabs.tsv": TABLE.to_csv(index=False, sep="\t"),
    "pipes.txt": TABLE.to_csv(index=False, sep="|"),
    "semicolons.csv": TABLE.to_csv(index=False, sep=";", decimal=","),
    "thousands.csv": TABLE.to_csv(index=False, sep=";", decimal=",").replace("1234,5", "1.234,5"),
    "quoted-thousands.csv": CSV.replace("1234.5", '"1,234.5"'),
    "hint.csv": "sep=;\n" + TABLE.to_csv(index=False, sep=";"),
    "crlf.csv": CSV.replace("\n", "\r\n"),
    "cr.csv": CSV.replace("\n", "\r"),
    "unterminated.csv": CSV.rstrip(),
    "title.csv": "Houses for sale,,,,\n,,,,\n" + CSV,
    "empty-rows.csv": "\n" + CSV.replace("\n", "\n\n \n") + ",,,,\n,,,,\n",
    "empty-columns.csv": CSV.replace("\n", ",,\n"),
    "padded.csv": TABLE.to_csv(index=False, sep="|", quoting=csv.QUOTE_NONNUMERIC).replace("|", ", "),
    "upper-case.csv": HEADER.upper() + "".join(LINES),
    "lines.jsonl": TABLE.to_json(orient="records", lines=True),
    "lists.json": json.dumps({name: [record[name] for record in RECORDS] for name in NAMES}),
    "request.json": json.dumps({"dataframe_split": json.loads(TABLE.to_json(orient="split"))}),
    **{f"{orient}.json": TABLE.to_json(orient=orient) for orient in ("records", "split", "columns", "index", "table")},
}
ENCODINGS = ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")
FILES = {
    **{name: text.encode() for name, text in TEXTS.items()},
    **{f"{encoding}.csv": CSV.encode(encoding) for encoding in ENCODINGS},
    "utf-16.json": TEXTS["split.json"].encode("utf-16"),
    "rows.csv.gz": gzip.compress(CSV.encode()),
    "rows.parquet": TABLE.set_axis([7, 3, 5]).to_parquet(),
}


def to_records(columns):
    """Return the columns under the clean file's names, with None for a missing value."""
    frame = pd.DataFrame({name: list(columns[found]) for name, found in find_columns(NAMES, list(columns)).items()})
    return frame[NAMES].astype(object).where(frame.notna(), None).to_dict("records")


def read_for_save(file):
    return pd.DataFrame(read_data(file, is_batched=False).records)


def read_for_batched_save(file):
    return pd.DataFrame(read_data(file, is_batched=True).records)


def read_for_predict(file):
    """`evaluate` and the served side of `verify` make the same call."""
    return read_selected(find_sources(file), TableSchema(INPUTS), TextFormat())


def read_for_score(file):
    schema = TableSchema(INPUTS)
    resolve_schema(schema, find_sources(file), TextFormat())
    batches = read_batches(find_sources(file)[0], schema, TextFormat(), ignore_warning)
    return pd.concat(pd.DataFrame(batch.columns) for batch, _ in batches)


def read_for_verify(file):
    rows = read_user_rows(RowsFile(path=file, row_count=len(RECORDS), rows=()), INPUTS)
    return restore_strings(rows, rows.find_columns(NAMES), set(TABLE["postcode"]))


def read_for_init(file):
    """The models decide whether a column of digits is text, so `init` reads it as numbers."""
    columns = {name.lower(): column.values for name, column in read_typed_rows(file).items()}
    return columns | {"postcode": [f"{int(code):05}" for code in columns["postcode"]]}


def read_request_for_inputs(file):
    fields = CsvBodyReader(INPUTS, 64, (), None).read_fields(file.read_bytes(), ignore_warning)
    return {name: field.data for name, field in fields.items()}


def read_request_for_function(file):
    return pd.DataFrame(read_csv_request(file.read_bytes(), "body", 64))


READERS_OF_INPUTS = [read_for_predict, read_for_score, read_for_verify]
FILE_READERS = [*READERS_OF_INPUTS, read_for_save, read_for_batched_save, read_for_init]
REQUEST_READERS = [read_request_for_inputs, read_request_for_function]


@pytest.fixture(autouse=True, params=[2, 1000], ids=["batches", "whole"])
def batch_rows(request, monkeypatch):
    monkeypatch.setattr(csv_rows, "_MAX_BATCH_ROWS", request.param)


def write(folder, content, name="rows.csv") -> Path:
    (folder / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return folder / name


@pytest.mark.parametrize("name", FILES)
def test_all_commands_read_the_same_records(name, tmp_path):
    file = write(tmp_path, FILES[name], name)
    readers = FILE_READERS + REQUEST_READERS * name.endswith((".csv", ".tsv", ".txt"))
    found = {read.__name__: to_records(read(file)) for read in readers}
    assert found == dict.fromkeys(found, RECORDS)
    assert len(read_for_save(file).columns) == len(NAMES)


@pytest.mark.parametrize("spelling", ["%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%Y/%m/%d", "%d %b %Y", "%B %d, %Y"])
def test_declared_dates_may_have_another_spelling(spelling, tmp_path):
    table = TABLE.assign(day=pd.to_datetime(TABLE["day"]).dt.strftime(spelling))[::-1]
    file = write(tmp_path, table.to_csv(index=False))
    for read in (*READERS_OF_INPUTS, read_request_for_inputs):
        assert to_records(read(file)) == RECORDS[::-1]
    assert read_for_save(file)["day"].tolist() == table["day"].tolist()  # the function parses its own texts


@pytest.mark.parametrize("days", [["01/02/2024"] * 3, ["31/01/2024", "01/31/2024", "01/02/2024"]])
def test_date_whose_order_is_unknown_is_rejected(days, tmp_path):
    with pytest.raises(DataError, match=r"'01/02/2024' in line . may begin with the day or the month"):
        read_for_predict(write(tmp_path, TABLE.assign(day=days).to_csv(index=False)))


def test_time_of_day_is_kept(tmp_path):
    days = ["1/31/2024 2:30 PM", "2/1/2024 14:30:05", "31/31/2024 14:30"]
    columns = read_for_predict(write(tmp_path, TABLE.assign(day=days).to_csv(index=False)))
    assert columns["day"].tolist() == ["2024-01-31T14:30:00", "2024-02-01T14:30:05", days[2]]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (CSV.encode("cp1250"), "line 2 is not valid UTF-8"),
        ("Łódź,a\n1,2\n".encode("utf-16-le"), "save the file as UTF-8"),
        (HEADER + 'a,1,1,"1,234",2024-03-01\n', "'1,234' in line 2 may contain a decimal mark"),
        (HEADER + LINES[0] + 'a,1,1,1,"2024\n', "line 3 opens a quote"),
        (HEADER + "\n" + "a,1,1,1,5,2024-03-01\n" * 3, "line 3 has 6 cells"),
    ],
)
def test_ambiguous_file_gets_the_same_cause_everywhere(content, cause, tmp_path):
    for read in (read_for_predict, read_for_save, read_for_init, *REQUEST_READERS):
        with pytest.raises((DataError, RequestError), match=cause):
            read(write(tmp_path, content))


def test_column_has_one_type_in_all_batches():
    body = b"code,size,count,word,ok\n1,1,1,NA,true\n2,2,,,FALSE\n3,3,3,1,\n04,4.5,4,x,true\n"
    assert json.dumps(pd.DataFrame(read_csv_request(body, "body", 4), dtype=object).to_dict("list")) == json.dumps(
        {
            "code": ["1", "2", "3", "04"],
            "size": [1.0, 2.0, 3.0, 4.5],
            "count": [1, None, 3, 4],
            "word": ["NA", None, "1", "x"],
            "ok": [True, False, None, True],
        }
    )


def test_save_reports_the_cell_that_makes_a_column_text(tmp_path, capsys):
    read_for_save(write(tmp_path, "price,postcode\n1.5,01234\n#DIV/0!,20095\n2,00501\n"))
    warnings = capsys.readouterr().err
    assert "#DIV/0!" in warnings and "postcode" not in warnings


def test_sample_overrides_the_types_of_cells():
    known = KnownColumns(texts={"postcode": (), "country": ["NA"]}, numbers=["month"])
    assert read_csv_request(b"Postcode,country,month\n20095,NA,01\nNA,NULL,#REF!\n", "body", 2, known=known) == [
        {"Postcode": "20095", "country": "NA", "month": 1},
        {"Postcode": None, "country": None, "month": "#REF!"},
    ]


@pytest.mark.parametrize("read", REQUEST_READERS)
def test_request_with_too_many_columns_is_rejected(read, tmp_path):
    with pytest.raises((DataError, RequestError), match="got 5,001 columns"):
        read(write(tmp_path, "a," * 5000 + "a\n"))


def test_request_with_too_many_rows_is_rejected():
    with pytest.raises(DataError, match="at most 2 rows"):
        read_csv_request(CSV.encode(), "body", 2)


@pytest.mark.parametrize(
    ("name", "content"), [("a.csv", "a,b\n1,2\n3\n4,5\n"), ("a.jsonl", '{"a":1,"b":2}\n{\n{"a":4,"b":5}\n')]
)
def test_malformed_row_is_listed_and_partitions_are_columns(name, content):
    source = Source.from_bytes(content.encode(), name)
    source = Source(name, source.open_stream, source.folder, partitions=f"shop=007/{name}")
    batches = list(read_records(source, TextFormat(), ignore_warning))
    records = {row: record for batch in batches for row, record in zip(batch.rows, batch.list_records(), strict=True)}
    assert records == {0: {"shop": "007", "a": 1, "b": 2}, 2: {"shop": "007", "a": 4, "b": 5}}
    assert [row for batch in batches for row in batch.errors] == [1]


GATEWAY = """
import json, sys
if sys.argv[1] == "absent":
    class Finder:
        def find_spec(self, name, *_):
            if name == "pandas":
                raise ModuleNotFoundError(name, name=name)
    sys.meta_path.insert(0, Finder())
import ensemble_runtime.server.gateway.http.app
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.server.gateway.protocol.layouts import CsvBodyReader
from ensemble_runtime.data.tables.file_records import read_csv_request
assert "pyarrow" not in sys.modules
body = sys.stdin.buffer.read()
fields = CsvBodyReader([TensorSpec(name="price", datatype="FP32", shape=(1,))], 8, (), None).read_fields(body, print)
print(json.dumps([fields["price"].data[0], read_csv_request(body, "body", 8)]))
assert "pandas" not in sys.modules
"""


@pytest.mark.lengthy
@pytest.mark.usefixtures("new_interpreters")
@pytest.mark.parametrize("pandas", ["absent", "installed"])
def test_gateway_reads_csv_without_pandas_and_imports_pyarrow_late(pandas):
    command = [sys.executable, "-c", GATEWAY, pandas]
    done = subprocess.run(command, input=FILES["semicolons.csv"], capture_output=True, timeout=100)
    assert done.returncode == 0, done.stderr.decode()
    assert json.loads(done.stdout) == [1234.5, RECORDS]
