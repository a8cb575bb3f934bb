"""Typed columns give the members the same bytes in every request format, and wrong values are named."""

from __future__ import annotations

import json
from collections.abc import Callable
from datetime import date, timedelta
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import tritonclient.grpc
from tritonclient.utils import InferenceServerException, np_to_triton_dtype, serialize_byte_tensor
from typer.testing import CliRunner

from ensemblectl import Ensemble
from ensemblectl.cli.main import app
from ensemblectl.clients.gateway.load_generator import LoadOptions, generate_load
from ensemblectl.clients.gateway.server import discover_model
from support.browser import Browser
from support.load_clock import use_response_clock
from support.testbed.processes import free_ports

Record = dict[str, Any]
V1 = "/v1/models/digits:predict"
TEXTS = {"note": "String", "city": "Category", "day": "Date", "seen": "Timestamp", "local": "Timestamp"}
TEXTS |= {"account": "Integer"}
NUMBERS = {"price": "Float", "visits": "Integer", "member": "Boolean", "shop": "Category"}
GOOD = {"note": "a", "city": "Oslo", "day": "2024-02-29", "seen": "2024-02-29T10:00:00", "account": "7"}
GOOD |= {"local": "2024-02-29T10:00:00+01:00", "price": 1.5, "visits": 3, "member": 1, "shop": 12345679}


class Table:
    """A gateway with a BYTES and an FP64 input, which records the rows that reach the members."""

    def __init__(self, start: Callable[..., Any]) -> None:
        self.inputs = [
            {"name": name, "datatype": datatype, "shape": [len(types)], "columns": [*types]}
            | {"columnTypes": [*types.values()]}
            for name, datatype, types in (("texts", "BYTES", TEXTS), ("numbers", "FP64", NUMBERS))
        ]
        self.inputs[0]["maxBytes"] = 64
        self.served = start(
            tensors=self.inputs,
            outputs=[{"name": "y", "datatype": "BYTES", "shape": [len(TEXTS)], "maxBytes": 64}],
            members=["a"],
            combination={"rule": "HardVote", "predictions": "Values"},
            serving={"grpcPort": free_ports(1)[0]},
        )
        self.url = f"http://{self.served.url}"
        self.served.get("/v2/health/ready")  # gRPC listens by the time HTTP responds
        self._leases: list[Any] = []
        submit = self.served.pipeline.submit
        self.served.pipeline.submit = lambda lease, *rest: (self._leases.append(lease), submit(lease, *rest))

    def take_rows(self) -> list[list[Any]]:
        """Return the rows of the only request since the last call, with None for NaN."""
        (lease,) = self._leases
        self._leases.clear()
        texts, numbers = (array.tolist() for array in lease.inputs)
        return [
            [*(text.decode() for text in own), *(None if np.isnan(number) else number for number in others)]
            for own, others in zip(texts, numbers, strict=True)
        ]

    def post(self, document: object, path: str | None = None) -> str | None:
        """Return the error message of a 400 response, or None for success."""
        response = self.served.post_json(document, path=path)
        assert response.status in (200, 400), response.body
        return response.json.get("error")

    def call_grpc(self, arrays: dict[str, Any]) -> str | None:
        inputs = [
            tritonclient.grpc.InferInput(name, list(x.shape), np_to_triton_dtype(x.dtype)).set_data_from_numpy(x)
            for name, x in arrays.items()
        ]
        with tritonclient.grpc.InferenceServerClient(f"127.0.0.1:{self.served.config.serving.grpc_port}") as client:
            try:
                client.infer("digits", inputs)
            except InferenceServerException as error:
                is_invalid = "INVALID_ARGUMENT" in error.status()
                return error.message() if is_invalid else pytest.fail(str(error))
        return None


@pytest.fixture
def table(start: Callable[..., Any]) -> Table:
    return Table(start)


def list_columns(records: list[Record]) -> dict[str, list[Any]]:
    return {name: [record[name] for record in records] for name in records[0]}


def send_records(table: Table, records: list[Record]) -> str | None:
    return table.post({"instances": records}, V1)


def send_v1_columns(table: Table, records: list[Record]) -> str | None:
    return table.post({"inputs": list_columns(records)}, V1)


def send_json_columns(table: Table, records: list[Record]) -> str | None:
    datatypes = dict.fromkeys(TEXTS, "BYTES") | dict.fromkeys(NUMBERS, "FP64")
    datatypes |= {"account": "INT64", "visits": "INT64", "member": "BOOL"}
    inputs = [
        {"name": name, "datatype": datatypes[name], "shape": [len(records), 1], "data": values}
        for name, values in list_columns(records).items()
    ]
    return table.post({"inputs": inputs})


def send_mlserver_columns(table: Table, records: list[Record]) -> str | None:
    """MLServer's pandas codec encodes each value of an object column as JSON. The first column here is binary."""
    (first, first_values), *others = (
        (name, [json.dumps(value) for value in values]) for name, values in list_columns(records).items()
    )
    raw = serialize_byte_tensor(np.array(first_values, object)).item()
    common = {"datatype": "BYTES", "shape": [len(records), 1]}
    inputs = [common | {"name": first, "parameters": {"content_type": "pd_json", "binary_data_size": len(raw)}}]
    inputs += [
        common | {"name": name, "data": data, "parameters": {"content_type": "pd_json"}} for name, data in others
    ]
    return table.served.post_binary({"inputs": inputs}, raw).json.get("error")


def send_json_tensors(table: Table, records: list[Record]) -> str | None:
    inputs = [
        {"name": tensor["name"], "datatype": tensor["datatype"], "shape": [len(records), *tensor["shape"]]}
        | {"data": [[record[name] for name in tensor["columns"]] for record in records]}
        for tensor in table.inputs
    ]
    return table.post({"inputs": inputs})


def to_binary_column(name: str, values: list[Any]) -> Any:
    if name in NUMBERS and not any(isinstance(value, str) for value in values):
        return np.array(values, np.float64)[:, None]
    return np.array(["" if value is None else str(value) for value in values], object)[:, None]


def send_grpc_columns(table: Table, records: list[Record]) -> str | None:
    return table.call_grpc({name: to_binary_column(name, values) for name, values in list_columns(records).items()})


def send_grpc_tensors(table: Table, records: list[Record]) -> str | None:
    columns = {name: to_binary_column(name, values) for name, values in list_columns(records).items()}
    return table.call_grpc({x["name"]: np.hstack([columns[name] for name in x["columns"]]) for x in table.inputs})


JSON_SENDERS = [send_records, send_v1_columns, send_json_columns, send_mlserver_columns, send_json_tensors]
SENDERS = [*JSON_SENDERS, send_grpc_columns, send_grpc_tensors]


def draw_row(random: Random) -> dict[str, tuple[Any, Any, Any]]:
    """Return for each column a value in pandas, the same value in JSON, and the element that members must get."""
    day = date(1950, 1, 1) + timedelta(random.randrange(40_000))
    nanoseconds = random.choice([0, 500_000_000, 123_456_789])
    fraction = {0: "", 500_000_000: ".5", 123_456_789: ".123456789"}[nanoseconds]
    seen = pd.Timestamp(f"{day} 09:30:07").as_unit("ns") + pd.Timedelta(nanoseconds, "ns")
    month, offset = random.choice([("01", "+01:00"), ("07", "+02:00")])
    local = pd.Timestamp(f"2024-{month}-15 00:30", tz="Europe/Oslo")
    note = random.choice(["007", 'a, "b"', "two\nlines", "Zürich 東京", "1.50", "True"])
    city = random.choice(["Oslo", "none", "01"])
    account = random.randrange(2**53, 2**63)
    price = random.uniform(-1, 1) * 10 ** random.randrange(-8, 9)
    visits = random.choice([0, -3, 2**53 - 1])
    is_member = random.random() < 0.5
    shop = random.randrange(10**7, 10**8)
    row = {
        "note": (note, note, note),
        "city": (city, city, city),
        "day": (day, str(day), str(day)),
        "seen": (seen, str(seen), f"{day}T09:30:07{fraction}"),
        "local": (local, local.isoformat(timespec="milliseconds"), f"2024-{month}-15T00:30:00{offset}"),
        "account": (account, account, str(account)),
        "price": (price, price, price),
        "visits": (visits, visits, visits),
        "member": (is_member, is_member, float(is_member)),
        "shop": (shop, shop, shop),
    }
    nulls = [name for name in random.sample(list(row), 3) if random.random() < 0.7]
    return row | {name: (None, None, "" if name in TEXTS else None) for name in nulls}


def draw_table(seed: int) -> tuple[pd.DataFrame, list[Record], list[list[Any]]]:
    """Return the same random rows as a DataFrame, as JSON records and as elements. The columns are shuffled."""
    random = Random(seed)
    rows = [draw_row(random) for _ in range(random.choice([1, 2, 9, 60]))]
    names = random.sample(list(rows[0]), len(rows[0]))
    dtypes = {"note": "string", "city": "category", "seen": "datetime64[ns]", "local": "datetime64[ns, Europe/Oslo]"}
    dtypes |= {"account": "Int64", "price": "Float64", "visits": "Int64", "member": "boolean", "shop": "category"}
    frame = pd.DataFrame({x: pd.Series([row[x][0] for row in rows], dtype=dtypes.get(x, object)) for x in names})
    records = [{name: row[name][1] for name in names} for row in rows]
    return frame, records, [[element for _, _, element in row.values()] for row in rows]


def test_every_request_format_gives_the_same_rows(table: Table) -> None:
    for seed in range(20):
        _, records, expected = draw_table(seed)
        for send in SENDERS:
            assert send(table, records) is None, (seed, send.__name__)
            assert table.take_rows() == expected, (seed, send.__name__)


def test_files_and_data_frames_give_the_same_rows(table: Table, tmp_path: Path) -> None:
    ensemble = Ensemble(SimpleNamespace(is_closed=False, model=discover_model(table.url), request_rows=64))
    for seed in range(12):
        frame, records, expected = draw_table(seed)
        frame.to_csv(tmp_path / "rows.csv", index=False)
        frame.to_parquet(tmp_path / "rows.parquet")
        (tmp_path / "rows.json").write_text(json.dumps(records))
        (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, records)))
        for file in sorted(tmp_path.glob("rows.*")):
            result = CliRunner().invoke(app, ["predict", table.url, "--data", str(file), "--output", "json"])
            assert result.exit_code == 0, (seed, file.name, result.output, result.exception)
            assert table.take_rows() == expected, (seed, file.name)
        arrow = pa.Table.from_pandas(frame)
        for rows in (frame, arrow, arrow.to_pandas(types_mapper=pd.ArrowDtype), dict(frame), list_columns(records)):
            ensemble.predict(rows)
            assert table.take_rows() == expected, (seed, type(rows))
        loaded = table.served.post((tmp_path / "rows.csv").read_bytes(), path="/v2/ensemble/table").json["inputs"]
        assert loaded["texts"] + loaded["numbers"] == expected[0], (seed, "web UI")


def test_only_csv_spells_null_with_words(table: Table, tmp_path: Path) -> None:
    records = [GOOD | {"note": "NA", "city": "null"}]
    assert send_records(table, records) is None
    assert table.take_rows()[0][:2] == ["NA", "null"]
    pd.DataFrame(records).to_csv(tmp_path / "rows.csv", index=False)
    assert CliRunner().invoke(app, ["predict", table.url, "--data", str(tmp_path / "rows.csv")]).exit_code == 0
    assert table.take_rows()[0][:2] == ["", ""]


WRONG = [
    ("visits", 1.5),
    ("visits", 2**53 + 1),
    ("member", 2),
    ("member", 0.5),
    ("shop", -(2**53) - 1),
    ("day", "29.2.2024"),
    ("day", 20240229),
    ("seen", "2024-02-30T10:00"),
    ("account", "7.5"),
    ("note", "a" * 65),
    ("city", "a\0"),
]
WRONG_IN_JSON = [
    ("price", "high"),
    ("price", "1,5"),
    ("price", {}),
    ("member", "yes"),
    ("note", 7.5),
    ("city", {"a": 1}),
]


@pytest.mark.parametrize("send", SENDERS)
def test_wrong_value_is_rejected_with_its_row_and_column(table: Table, send: Any) -> None:
    for column, value in WRONG + (WRONG_IN_JSON if send in JSON_SENDERS else []):
        for row in (0, 2):  # a single row has a check of its own
            message = send(table, [GOOD] * row + [GOOD | {column: value}])
            assert message and f"column '{column}'" in message and f"row {row}" in message, (column, value, message)
    assert not table.served.pipeline.seen, "a member received a wrong value"


def test_binary_columns_may_have_any_datatype_that_holds_their_values(table: Table) -> None:
    columns = {name: to_binary_column(name, [value] * 2) for name, value in GOOD.items()}
    assert table.call_grpc(columns | {"account": np.full((2, 1), 2**64 - 1), "member": np.ones((2, 1), bool)}) is None
    assert table.take_rows()[1][5:] == [str(2**64 - 1), 1.5, 3, 1, 12345679]
    assert "column 'price': got 'high' in row 1" in table.call_grpc(
        columns | {"price": np.array([[""], ["high"]], object)}
    )


def test_wrong_value_in_a_large_array_is_located(start: Callable[..., Any]) -> None:
    names = [f"c{i}" for i in range(600)]
    tensor = {"name": "x", "datatype": "FP64", "shape": [600], "columns": names, "columnTypes": ["Boolean"] * 600}
    served = start(tensors=[tensor], outputs=[{"name": "y", "datatype": "FP64", "shape": [600]}])
    rows = [[True, 0] * 300 for _ in range(40)]
    assert served.post_json({"instances": rows}, path=V1).status == 200
    rows[39][599] = 2
    assert "column 'c599': got 2 in row 39" in served.post_json({"instances": rows}, path=V1).json["error"]


def test_synthetic_rows_of_bench_and_openapi_are_valid(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    document = table.served.get("/openapi.json").json
    assert (
        table.post(
            document["paths"][table.served.path]["post"]["requestBody"]["content"]["application/json"]["example"]
        )
        is None
    )
    use_response_clock(monkeypatch)
    assert generate_load(discover_model(table.url), LoadOptions(1, 3, 0.5)).requests


@pytest.mark.browser
def test_ui_has_a_field_for_each_column(browser: Browser, table: Table, tmp_path: Path) -> None:
    def predict(expected: str) -> None:
        browser.run(
            "document.getElementById('answer').replaceChildren(); document.querySelector('button.main').click()"
        )
        browser.shows(expected, where="#answer")

    browser.open(f"{table.url}/")
    browser.shows("Traffic", "seen Timestamp")
    predict("Response time")  # the random values are valid
    table.take_rows()

    record = GOOD | {"note": "two\nlines", "city": "NA", "account": 2**60 + 1, "day": None, "visits": None}
    (tmp_path / "row.json").write_text(json.dumps([record]))
    browser.choose("#file", tmp_path / "row.json")
    browser.shows("Loaded the first row")
    predict("Response time")
    from_ui = table.take_rows()
    assert send_records(table, [record]) is None
    assert from_ui == table.take_rows()

    browser.run("document.querySelector('[name=price]').value = 'high'")
    predict("column 'price': got 'high'")


def test_client_learns_the_literal_values(start: Callable[..., Any]) -> None:
    words = {"pool": ["None"]}
    tensor = {"name": "x", "datatype": "BYTES", "shape": [1], "columns": ["pool"], "columnTypes": ["String"]}
    served = start(
        tensors=[tensor | {"literalValues": words}], outputs=[{"name": "y", "datatype": "FP32", "shape": [1]}]
    )
    assert discover_model(f"http://{served.url}").inputs[0].literal_values == words
