"""Records and results are any JSON, and the served result is that of plain Python."""

from __future__ import annotations

import json
import os
import subprocess
from datetime import date
from decimal import Decimal
from random import Random

import numpy as np
import pandas as pd
import pytest
import requests
from typer.testing import CliRunner

import ensemblectl
from ensemble_runtime.errors import EnsembleError
from ensemblectl.cli.main import app
from support.drawn_records import describe, draw_frame, draw_structure, to_json
from support.saving import read_spec, serve
from support.seeds import read_seed


def double(rows):
    return 2 * rows[:, 0]


def save(folder, function, combine, data, **options):
    options = {"verify": False, **options}
    return ensemblectl.save(folder / "saved", {"m": (double, function)}, combine, data=data, **options).manifest


def post(url, body, route="/v1/models/saved:predict"):
    return requests.post(url + route, json=body, timeout=300)


def predict(url, records):
    response = post(url, {"instances": to_json(records)})
    assert response.status_code == 200, response.text
    return response.json()["predictions"]


def invoke(*arguments):
    result = CliRunner().invoke(app, list(map(str, arguments)))
    assert result.exit_code == 0, (result.exception, result.output)
    return result.stdout


def test_drawn_records_and_results(tmp_path):
    random = Random(read_seed() or 0)
    columns = {f"c{index}": draw_structure(random, 1 + index % 3) for index in range(12)}
    results = {f"r{index}": draw_structure(random, index % 4) for index in range(12)}
    records = [{name: draw(random) for name, draw in columns.items()} for _ in range(150)]

    def measure(record):
        return np.array([[len(describe(record)) / 7]])

    def combine(outputs, record):
        random = Random(describe(record))
        drawn = {name: draw(random) for name, draw in results.items()}
        return {"seen": describe(record), "scores": [{"m": outputs["m"][0]}], **drawn}

    unseen = records[120:]
    expected = [combine({"m": double(measure(record))}, record) for record in unseen]
    with serve(save(tmp_path, measure, combine, records[:120])) as (url, _):
        assert predict(url, unseen) == to_json(expected, is_result=True)


@pytest.mark.filterwarnings("ignore:The behavior of .* concatenation:FutureWarning")
def test_drawn_dtypes(tmp_path):
    random = Random(read_seed() or 0)

    def measure(frame):
        return frame[["c0"]].to_numpy(float)

    def combine(outputs, frame):
        seen = {name: [f"{cells.dtype} {describe(cell)}" for cell in cells] for name, cells in frame.items()}
        return {"seen": seen, "score": outputs["m"]}

    manifest = save(tmp_path, measure, combine, draw_frame(random, 12), batched=True)
    unseen = draw_frame(random, 20)
    with serve(manifest) as (url, _):
        served = predict(url, unseen.to_dict("records"))
    expected = combine({"m": double(measure(unseen))}, unseen)
    for name, cells in expected["seen"].items():
        assert [result["seen"][name] for result in served] == cells
    assert [result["score"] for result in served] == expected["score"].tolist()


def make_order(lines, quantity=1):
    line = {"price": Decimal("1.25"), "quantity": quantity, "due": date(2024, 1, 1 + lines % 28)}
    weights = np.arange(lines) / 2
    return {"lines": [dict(line) for _ in range(lines)], "codes": [7] * lines, "weights": weights, "amount": quantity}


def count_lines(order):
    return np.array([[sum(line.pop("quantity") for line in order["lines"])]])


def summarize(outputs, order):
    lines = [{"total": line["price"] * Decimal("1.1"), "weekday": line["due"].weekday()} for line in order["lines"]]
    return {
        "lines": lines,
        "score": None if outputs["m"][0] > 100 else outputs["m"][0] / 3,
        "excess": max(0, order["amount"] - 100),
        "weights": {"count": len(order["weights"]), "sum": order["weights"].sum() + sum(order["codes"])},
    }


def compute_plain(orders):
    outputs = [[2 * sum(line["quantity"] for line in order["lines"])] for order in orders]
    return to_json([summarize({"m": m}, order) for m, order in zip(outputs, orders, strict=True)], is_result=True)


ORDERS = [make_order(1, 100.75), make_order(5, 0.5), make_order(3)]


@pytest.fixture(scope="module")
def manifest(tmp_path_factory):
    """Its sample has only integers, one length, and no result that is None."""
    sample = [make_order(2, quantity) for quantity in (1, 2, 3)]
    return save(tmp_path_factory.mktemp("orders"), count_lines, summarize, sample)


@pytest.fixture(scope="module")
def url(manifest):
    with serve(manifest) as (url, _):
        yield url


@pytest.mark.parametrize("longest", [4, 2000], ids=["small body", "large body"])
def test_records_of_other_lengths_share_a_request(url, longest):
    orders = [make_order(0), *ORDERS, make_order(longest)]
    assert predict(url, orders) == compute_plain(orders)


def test_other_layouts_of_a_request(url):
    frame = pd.DataFrame(to_json(ORDERS))
    layouts = {"dataframe_records": "records", "dataframe_split": "split", "inputs": "list"}
    for key, orient in layouts.items():
        response = post(url, {key: frame.to_dict(orient)}, "/invocations")
        assert response.json() == {"predictions": compute_plain(ORDERS)}


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"lines": [{"due": "soon"}]}, "lines[0].due"),
        ({"lines": "none"}, "'lines' is not an array"),
        ({"lines": [{"further": json.loads("[" * 40 + "]" * 40)}]}, "32 levels"),
        ({"weights": [[1.0]]}, "item 1: weights"),
        ({"weights": ["one", "two"]}, "weights"),
        ({"codes": [[]] * 2**20}, "at most"),
    ],
)
def test_invalid_record_is_a_bad_request(url, changes, cause):
    record = to_json(ORDERS[0])
    response = post(url, {"instances": [record, record | changes]})
    assert response.status_code == 400
    assert cause in response.json()["error"]


@pytest.mark.parametrize("suffix", ["jsonl", "json", "parquet"])
def test_predict_reads_and_writes_nested_values(url, tmp_path, suffix):
    (tmp_path / "in.jsonl").write_text("\n".join(map(json.dumps, to_json(ORDERS))))
    (tmp_path / "in.json").write_text(json.dumps(to_json(ORDERS)))
    pd.DataFrame(ORDERS).to_parquet(tmp_path / "in.parquet")
    invoke("predict", url, "--data", tmp_path / f"in.{suffix}", "--save", tmp_path / "out.jsonl")
    assert list(map(json.loads, (tmp_path / "out.jsonl").read_text().splitlines())) == compute_plain(ORDERS)


def test_python_api_takes_and_returns_python_values(manifest):
    with ensemblectl.Ensemble.load(manifest) as ensemble:
        for rows in (ORDERS, pd.DataFrame(ORDERS)):
            assert pd.DataFrame(ensemble.predict(rows)).to_dict("records") == compute_plain(ORDERS)


@pytest.mark.slow
def test_score_and_verify(manifest, tmp_path):
    pd.DataFrame(ORDERS).to_parquet(tmp_path / "orders.parquet")
    invoke("score", manifest, "--data", tmp_path / "orders.parquet", "--out", tmp_path / "scores")
    scores = pd.read_parquet(tmp_path / "scores")
    assert list(map(json.loads, scores.lines)) == [result["lines"] for result in compute_plain(ORDERS)]
    invoke("verify", manifest, "--strict")


@pytest.mark.slow
def test_stored_check_has_a_tolerance_inside_nested_results(tmp_path):
    saving_process = os.getpid()

    def add_error(error):
        return lambda outputs, _: [{"score": outputs["m"][0] + error * (os.getpid() != saving_process)}]

    save(tmp_path, count_lines, add_error(1e-7), ORDERS, verify=True)
    with pytest.raises(EnsembleError, match="function 'combine' differs"):
        save(tmp_path, count_lines, add_error(1), ORDERS, verify=True)


def test_batched_arrays_of_other_lengths_share_a_request(tmp_path):
    def weigh(frame):
        return np.array([[x @ w + len(x)] for x, w in zip(frame.x, frame.w, strict=True)])

    records = [{"x": np.arange(length) + 0.5, "w": np.ones(length)} for length in (2, 2, 5, 0, 1)]
    with serve(save(tmp_path, weigh, None, records[:2], batched=True)) as (url, _):
        assert predict(url, records) == double(weigh(pd.DataFrame(records))).tolist()


@pytest.mark.slow
def test_csv_explanations_and_the_suggested_request(tmp_path):
    def add_fees(frame):
        return np.array([[float(row.fee) + sum(row.codes) + row.term.days] for row in frame.itertuples()])

    data = pd.DataFrame({"fee": [Decimal("0.5"), Decimal(2)], "codes": [[1], []], "term": pd.to_timedelta([1, 2], "D")})
    with serve(save(tmp_path, add_fees, None, data, batched=True, explain=True)) as (url, commands):
        headers = {"Content-Type": "text/csv"}
        response = requests.post(f"{url}/invocations", data.to_csv(index=False), headers=headers, timeout=300)
        assert response.json() == {"predictions": [5, 8]}
        response = post(url, {"instances": to_json(data.to_dict("records"))}, "/v1/models/saved:explain")
        assert len(response.json()["explanations"]) == len(data)
        assert "predictions" in json.loads(subprocess.check_output(commands[0]))


def test_padding_that_changes_a_result_is_found_in_a_sample_of_one_length(tmp_path):
    def average_padded(frame):
        longest = max(map(len, frame.codes))
        return np.array([[sum(codes) / longest] for codes in frame.codes])

    with pytest.raises(EnsembleError, match="depends on the other rows"):
        save(tmp_path, average_padded, None, [{"codes": [1, 2]}, {"codes": [3, 4]}], batched=True)


def test_identifiers_and_labels_stay_integers(tmp_path):
    def decide(outputs, record):
        return {"id": record["id"], "label": int(outputs["m"][0] > 99), "ranks": [1, 2]}

    data = pd.DataFrame({"id": [7, 8, 9], "amount": [1, 2, 3]})
    manifest = save(tmp_path, lambda record: np.array([[record["amount"]]]), decide, data)
    options = read_spec(manifest)["transforms"][0]["options"]
    assert options["inputs"][0]["columnTypes"] == ["Integer", "Float"]
    assert [output["datatype"] for output in options["outputs"]] == ["INT64"] * 3
    assert options["outputs"][2]["shape"] == [-1]


def test_arrow_dtypes_record_their_package(tmp_path):
    data = pd.DataFrame({"x": [1.0, 2.0]}, dtype="double[pyarrow]")
    manifest = save(tmp_path, lambda frame: frame.to_numpy(float), None, data, batched=True)
    assert "pyarrow==" in manifest.read_text()
