"""The server carries a record to its function once, and the result back, and changes neither."""

from __future__ import annotations

import csv
import io
import json
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random

import numpy as np
import pandas as pd
import pytest
import requests
import tritonclient.grpc as triton
from typer.testing import CliRunner

from ensemble_runtime.errors import EnsembleError
from ensemblectl import Ensemble
from ensemblectl.cli.main import app
from ensemblectl.running.local.serving import find_free_port
from support.echo import draw_json, draw_record, save_echo
from support.saving import post_record, serve, sum_metric, wait_for_engines
from support.seeds import read_seed
from support.testbed.processes import wait_for

PREDICT = "/v1/models/saved:predict"
JSON_LAYOUTS = {
    "instances": (PREDICT, lambda records: {"instances": records}),
    "with parameters": (PREDICT, lambda records: {"id": "7", "instances": records, "parameters": {"priority": 1}}),
    "inputs": ("/invocations", lambda records: {"inputs": records}),
    "dataframe_records": ("/invocations", lambda records: {"dataframe_records": records, "params": {}}),
}


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    grpc_port = find_free_port("127.0.0.1")
    echo = save_echo(tmp_path_factory.mktemp("echo"), grpcPort=grpc_port, timeoutMs=6000, transformWorkers=2)
    with serve(echo.manifest) as (url, _):
        wait_for_engines(url)
        yield echo, url, grpc_port


def post(url, document):
    response = requests.post(url, data=json.dumps(document), timeout=60)
    assert response.status_code == 200, response.text
    return response.json()


def assert_carried(echo, prefix, records, returned):
    """`repr` distinguishes 2 from 2.0 and 1 from True, and shows the order of keys."""
    assert list(map(repr, returned)) == list(map(repr, records))
    assert echo.count_tickets(prefix) == {record["ticket"]: 1 for record in records}


@pytest.mark.parametrize("layout", JSON_LAYOUTS)
def test_any_json_arrives_as_sent_and_runs_once(service, layout):
    echo, url, _ = service
    path, wrap = JSON_LAYOUTS[layout]
    random = Random(read_seed() or 0)
    sizes = [*random.choices([1, 1, 2, 5], k=100), 3000]
    batches = [
        [draw_record(random, f"{layout} {batch} {row}") for row in range(size)] for batch, size in enumerate(sizes)
    ]

    with ThreadPoolExecutor(16) as clients:
        responses = list(clients.map(partial(post, url + path), map(wrap, batches)))

    returned = [result["record"] for response in responses for result in response["predictions"]]
    assert_carried(echo, layout, [record for batch in batches for record in batch], returned)
    assert {response.get("id") for response in responses} == {wrap([]).get("id")}


def send_split(url, _, records):
    frame = {"columns": list(records[0]), "data": [list(record.values()) for record in records]}
    return [result["record"] for result in post(f"{url}/invocations", {"dataframe_split": frame})["predictions"]]


def send_columns(url, _, records):
    columns = {key: [record[key] for record in records] for key in records[0]}
    return post(url + PREDICT, {"inputs": columns})["outputs"]["record"]


def send_csv(url, _, records):
    text = io.StringIO()
    rows = [[record["ticket"], record["Flow Rate"], json.dumps(record["value"])] for record in records]
    csv.writer(text).writerows([list(records[0]), *rows])
    response = requests.post(f"{url}/invocations", text.getvalue(), headers={"Content-Type": "text/csv"}, timeout=60)
    assert response.status_code == 200, response.text
    return [result["record"] for result in response.json()["predictions"]]


def list_tensors(records):
    yield "ticket", "BYTES", [record["ticket"] for record in records]
    yield "Flow Rate", "FP64", [record["Flow Rate"] for record in records]
    yield "value", "BYTES", [json.dumps(record["value"]) for record in records]


def send_tensors(url, _, records):
    inputs = [
        {"name": name, "datatype": datatype, "shape": [len(data)], "data": data}
        for name, datatype, data in list_tensors(records)
    ]
    response = post(f"{url}/v2/models/saved/infer", {"inputs": inputs, "outputs": [{"name": "record"}]})
    return list(map(json.loads, response["outputs"][0]["data"]))


def send_grpc(_, port, records):
    inputs = []
    for name, datatype, data in list_tensors(records):
        inputs.append(triton.InferInput(name, [len(data)], datatype))
        inputs[-1].set_data_from_numpy(np.array(data, object if datatype == "BYTES" else float))
    with triton.InferenceServerClient(f"127.0.0.1:{port}") as client:
        return list(map(json.loads, client.infer("saved", inputs).as_numpy("record")))


@pytest.mark.parametrize("send", [send_split, send_columns, send_csv, send_tensors, send_grpc])
def test_any_value_passes_the_formats_with_columns_and_runs_once(service, send):
    echo, url, grpc_port = service
    random = Random(read_seed() or 0)
    records = [
        {"ticket": f"{send.__name__} {row}", "Flow Rate": random.random(), "value": draw_json(random)}
        for row in range(300)
    ]
    returned = send(url, grpc_port, records[:1]) + send(url, grpc_port, records[1:])
    assert_carried(echo, send.__name__, records, returned)


def invoke(*arguments, code=0):
    result = CliRunner().invoke(app, list(map(str, arguments)))
    assert result.exit_code == code, (result.output, result.exception)


def write_lines(file, records):
    file.write_text("".join(json.dumps(record) + "\n" for record in records))
    return file


def read_lines(*files):
    return [json.loads(line) for file in files for line in file.read_text().splitlines()]


def draw_records(prefix, count):
    random = Random(read_seed() or 0)
    return [draw_record(random, f"{prefix} {row}") for row in range(count)]


def test_predict_carries_any_json(service, tmp_path):
    echo, url, _ = service
    records = draw_records("command", 600)
    invoke("predict", url, "--data", write_lines(tmp_path / "in.jsonl", records), "--save", tmp_path / "out.jsonl")
    assert_carried(echo, "command", records, [line["record"] for line in read_lines(tmp_path / "out.jsonl")])


def test_predict_carries_all_columns_of_a_csv_file(service, tmp_path):
    echo, url, _ = service
    (tmp_path / "in.csv").write_text("zip,ticket,flow_rate,count,key\n01234,table 0,0.5,7,007\n99999,table 1,,,008\n")
    invoke("predict", url, "--data", tmp_path / "in.csv", "--id", "key", "--save", tmp_path / "out.jsonl")

    lines = read_lines(tmp_path / "out.jsonl")
    records = [  # a key of the sample gets its own spelling
        {"zip": "01234", "ticket": "table 0", "Flow Rate": 0.5, "count": 7},
        {"zip": "99999", "ticket": "table 1", "Flow Rate": None, "count": None},
    ]
    assert_carried(echo, "table", records, [line["record"] for line in lines])
    assert [line["key"] for line in lines] == ["007", "008"]


def test_python_api_carries_any_json_and_repeats_no_record(service):
    echo = service[0]
    records = draw_records("python", 600)
    rows = [{"zip": "01234", "ticket": "frame 0", "id": 2**53 + 1}, {"zip": None, "ticket": "frame 1", "id": 7}]
    with Ensemble.load(echo.manifest) as ensemble:
        assert_carried(echo, "python", records, ensemble.predict(records)["record"])
        assert_carried(echo, "frame", rows, ensemble.predict(pd.DataFrame(rows))["record"])
        with pytest.raises(EnsembleError, match="may have taken effect"):
            ensemble.predict([{"ticket": "once kill"}])
    assert echo.count_tickets("once") == {"once kill": 1}


def test_score_carries_any_json_and_fails_only_the_records_at_fault(service, tmp_path):
    echo = service[0]
    records = draw_records("scored", 600)
    faults = {100: "raise", 200: "crash", 300: "kill"}
    for row, fault in faults.items():
        records[row]["ticket"] += f" {fault}"
    data = write_lines(tmp_path / "in.jsonl", records)

    invoke("score", echo.manifest, "--data", data, "--out", tmp_path / "out", "--format", "jsonl", code=3)

    returned = {line["row"]: repr(line["record"]) for line in read_lines(*(tmp_path / "out").glob("part-*"))}
    assert returned == {row: repr(record) for row, record in enumerate(records) if row not in faults}
    assert [error["row"] for error in read_lines(tmp_path / "out" / "_errors.jsonl")] == list(faults)
    assert echo.count_tickets("scored") == {record["ticket"]: 1 for record in records}


def test_stopped_score_keeps_its_rows_and_repeats_none(service, tmp_path):
    echo = service[0]
    tickets = [f"stopped {row} slow" for row in range(400)]
    (tmp_path / "in.csv").write_text("ticket,zip\n" + "".join(f"{ticket},01234\n" for ticket in tickets))
    arguments = ["score", echo.manifest, "--data", tmp_path / "in.csv", "--out", tmp_path / "out"]

    for number, code in ((signal.SIGTERM, 143), (signal.SIGINT, 130)):
        goal = len(echo.count_tickets("stopped")) + 5
        # A shell may have started this process with SIGINT ignored.
        command = ["env", "--default-signal=INT", sys.executable, "-m", "ensemblectl", *arguments]
        with subprocess.Popen(command) as run:
            wait_for(lambda goal=goal: len(echo.count_tickets("stopped")) >= goal, "some rows", 300)
            run.send_signal(number)
            assert run.wait(120) == code
    assert len(echo.count_tickets("stopped")) < len(tickets)
    invoke(*arguments)

    returned = map(json.loads, pd.read_parquet(tmp_path / "out").record)
    assert_carried(echo, "stopped", [{"ticket": ticket, "zip": "01234"} for ticket in tickets], returned)


def send_tickets(url, tickets):
    with ThreadPoolExecutor(16) as clients:
        responses = clients.map(lambda ticket: post_record(url, {"ticket": ticket}), tickets)
        return {ticket: response.status_code for ticket, response in zip(tickets, responses, strict=True)}


def wait_for_workers(url):
    wait_for(lambda: sum_metric(url, "ensemble_transform_ready") == 2, "both workers")


@pytest.mark.parametrize(("fault", "status"), [("crash", 500), ("kill", 503), ("hang", 504)])
def test_fault_of_one_record_neither_fails_nor_repeats_another(service, fault, status):
    echo, url, _ = service
    tickets = [f"{fault} {row} of 400" for row in range(400)]
    tickets[200] = f"{fault} 200 {fault}"
    restarts = sum_metric(url, "ensemble_transform_restarts_total")

    statuses = send_tickets(url, tickets)

    assert statuses == dict.fromkeys(tickets, 200) | {tickets[200]: status}
    assert echo.count_tickets(fault) == dict.fromkeys(tickets, 1)
    wait_for(lambda: sum_metric(url, "ensemble_transform_restarts_total") > restarts, "the replacement")
    wait_for_workers(url)


def test_hanging_records_of_one_request_leave_a_worker_to_others(service):
    echo, url, _ = service
    hanging = {"instances": [{"ticket": f"block {row} hang"} for row in range(4)]}
    restarts = sum_metric(url, "ensemble_transform_restarts_total")
    with ThreadPoolExecutor(1) as client:
        blocked = client.submit(requests.post, url + PREDICT, json=hanging, timeout=60)
        wait_for(lambda: echo.count_tickets("block"), "the first record")

        assert post_record(url, {"ticket": "beside"}).status_code == 200
        assert not blocked.done()
        assert blocked.result().status_code == 504
    wait_for(lambda: sum_metric(url, "ensemble_transform_restarts_total") > restarts, "the replacement")
    wait_for_workers(url)


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        ('{"instances": [{"ticket": "a"}', "not valid JSON"),
        ('{"instances": []}', "at least one row"),
        ('{"records": [{"ticket": "a"}]}', "dataframe_records"),
        ('{"instances": [[1, 2]]}', "3 values"),
        ('{"instances": [{"ticket": "a"}], "params": {"threshold": 1}}', "params"),
        ('{"instances": [{"ticket": "a"}], "parameters": {"priority": "high"}}', "priority"),
        ('{"instances": [{"value": [' + "[]," * 2**20 + "[]]}]}", "send several requests"),
    ],
    ids=lambda value: value[:40],
)
def test_malformed_body_is_rejected_with_its_cause(service, body, cause):
    response = requests.post(f"{service[1]}/invocations", data=body, timeout=60)
    assert response.status_code == 400
    assert cause in response.json()["error"]
