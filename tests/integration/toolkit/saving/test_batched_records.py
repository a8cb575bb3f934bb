"""Batched preprocessing and `combine` get JSON records as sent, and their results return as they are."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import requests
from sklearn.linear_model import Ridge
from starlette.exceptions import HTTPException

import ensemblectl
from support.saving import post_record, predict_concurrently, read_spec, serve

SAMPLE = pd.DataFrame({"ticket": [f"sample {row}" for row in range(8)], "Flow Rate": np.arange(8) + 0.5, "code": 7})
MODEL = Ridge().fit(SAMPLE[["Flow Rate"]].to_numpy(), 2 * SAMPLE["Flow Rate"])


@pytest.fixture(scope="module", params=["in place", "cells"])
def service(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("batched")
    ledger = str(folder / "ledger.txt")
    latest = {}

    def prepare(frame):

        counted = frame.ticket[frame.ticket.str.startswith(("bulk", "csv"), na=False)]
        if len(counted):  # for the sample, `save` would see a side effect, and pass single records
            with Path(ledger).open("a") as file:
                file.writelines(counted + "\n")
        if (frame.ticket == "forbidden").any():
            raise HTTPException(403, "not for this client")
        latest["tickets"] = frame.ticket.tolist()
        return frame.reindex(columns=["Flow Rate"]).fillna(0).to_numpy(float)

    def combine(outputs, frame, params=None):
        scores = outputs["ridge"] * (params or {}).get("scale", 1)
        return {"score": scores, "ticket": latest["tickets"], "record": frame.to_dict("records")}

    settings = {"spec": {"serving": {"hosting": "Isolated"}}} if request.param == "cells" else None
    members = {"ridge": (MODEL, prepare)}
    report = ensemblectl.save(
        folder / "saved", members, combine=combine, data=SAMPLE, batched=True, verify=False, manifest=settings
    )
    assert read_spec(report.manifest)["transforms"][0]["options"]["batched"]
    with serve(report.manifest) as (url, _):
        yield url, Path(ledger)


def make_records(prefix, count):
    variants = [{"Flow Rate": 1.5, "code": 3}, {"flow_rate": 1.5, "code": "01234"}, {"Flow Rate": 2.5, "x": [1, {}]}]
    return [{"ticket": f"{prefix} {row}", **variants[row % 3]} for row in range(count)]


def assert_carried(ledger, prefix, records, results):
    assert [result["record"] for result in results] == records
    assert [result["ticket"] for result in results] == [record["ticket"] for record in records]
    expected = MODEL.predict([[record.get("Flow Rate", 0)] for record in records])
    assert [result["score"] for result in results] == pytest.approx(expected, rel=1e-5)
    tickets = Counter(line for line in ledger.read_text().splitlines() if line.startswith(prefix))
    assert tickets == {record["ticket"]: 1 for record in records}


def test_records_of_one_request_arrive_as_sent_and_are_preprocessed_once(service):
    url, ledger = service
    records = make_records("bulk", 5000)
    response = requests.post(f"{url}/invocations", json={"dataframe_records": records}, timeout=120)
    assert response.status_code == 200, response.text
    assert_carried(ledger, "bulk", records, response.json()["predictions"])


def test_concurrent_requests_get_their_own_results(service):
    url, _ = service
    records = make_records("concurrent", 90)
    assert [result["record"] for result in predict_concurrently(url, records)] == records


def test_csv_is_preprocessed_once(service):
    url, ledger = service
    records = [{"ticket": f"csv {row}", "Flow Rate": row + 0.25, "code": row} for row in range(5000)]
    text = pd.DataFrame(records).to_csv(index=False)
    response = requests.post(f"{url}/invocations", text, headers={"Content-Type": "text/csv"}, timeout=120)
    assert response.status_code == 200, response.text
    assert_carried(ledger, "csv", records, response.json()["predictions"])


def test_params_reach_the_function(service):
    url, _ = service
    body = {"dataframe_records": make_records("params", 1), "params": {"scale": 10}}
    (result,) = requests.post(f"{url}/invocations", json=body, timeout=60).json()["predictions"]
    assert result["score"] == pytest.approx(10 * MODEL.predict([[1.5]])[0], rel=1e-5)


def test_http_exception_keeps_its_status(service):
    url, _ = service
    response = post_record(url, {"ticket": "forbidden", "Flow Rate": 1.5, "code": 3})
    assert response.status_code == 403
    assert "not for this client" in response.text
