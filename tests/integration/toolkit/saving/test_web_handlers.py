"""A function that was a handler of a web app keeps its argument, its `params`, its errors and its results."""

import numpy as np
import pandas as pd
import pytest
import requests
from pydantic import BaseModel, Field
from starlette.exceptions import HTTPException

import ensemblectl
from support.saving import post_record, predict_concurrently, serve
from support.testbed.processes import wait_for

SAMPLE = [{"order": 1000 + row, "amount": row + 0.5, "action": "score"} for row in range(4)]


def save(folder, data=SAMPLE, **arguments):
    return ensemblectl.save(folder / "saved", data=data, verify=False, **arguments).manifest


def invoke(url, records, **further):
    return requests.post(f"{url}/invocations", json={"dataframe_records": records, **further}, timeout=60)


@pytest.fixture(scope="module")
def manifest(tmp_path_factory):
    class Unavailable(Exception):  # noqa: N818
        status_code = 404

    def decide(record, params=None):
        match record["action"]:
            case "raise":
                raise HTTPException(422, "amount is out of range")
            case "return":
                return {"error": "no such order"}, 404
            case "fail elsewhere":
                raise Unavailable
            case "count":
                return {"order": 0, "is_large": ("label", 404)}
            case "flood":
                return {"order": 0, "is_large": np.zeros(2**24, bool)}
        return {"order": record["order"], "is_large": float(record["amount"]) > (params or {}).get("limit", 1000)}

    return save(tmp_path_factory.mktemp("handler"), predict=decide)


@pytest.fixture(scope="module")
def url(manifest):
    with serve(manifest) as (url, _):
        yield url


@pytest.mark.parametrize("order", [1042, 2**53 + 1, 2**70, "01234"])
def test_id_comes_back_as_it_was_sent(url, order):
    (result,) = predict_concurrently(url, [SAMPLE[0] | {"order": order}])
    assert repr(result["order"]) == repr(order)


def test_copied_id_stays_an_integer_in_tensors(url):
    outputs = requests.get(f"{url}/v2/models/saved", timeout=60).json()["outputs"]
    assert outputs[0]["datatype"] == "INT64"


@pytest.mark.parametrize("amount", [None, "", "N/A"])
def test_value_on_which_the_function_raises_gets_no_result(url, amount):
    assert post_record(url, SAMPLE[0] | {"amount": amount}).status_code == 400


@pytest.mark.parametrize(
    ("action", "status", "message"), [("raise", 422, "amount is out of range"), ("return", 404, "no such order")]
)
def test_http_error_keeps_its_status_and_message(url, action, status, message):
    response = post_record(url, SAMPLE[0] | {"action": action})
    assert (response.status_code, response.json()) == (status, {"error": message})


def test_status_of_another_service_and_a_count_are_no_http_errors(url):
    assert post_record(url, SAMPLE[0] | {"action": "fail elsewhere"}).status_code == 500
    assert predict_concurrently(url, [SAMPLE[0] | {"action": "count"}])[0]["is_large"] == ["label", 404]


def test_result_beyond_the_limit_is_rejected(url, manifest):
    response = post_record(url, SAMPLE[0] | {"action": "flood"})
    assert response.status_code == 500
    wait_for(lambda: "16 MiB" in manifest.with_suffix(".log").read_text(), "the cause in the log")


def test_params_reach_each_record(url):
    records = 500 * SAMPLE
    results = invoke(url, records, params={"limit": 2, "timeout": "unused"}).json()["predictions"]
    assert [result["is_large"] for result in results] == [record["amount"] > 2 for record in records]


def test_annotated_argument_is_the_model(tmp_path):
    class Order(BaseModel):
        amount: float = Field(le=10)
        rebate: int = 1

    class Price(BaseModel):
        price: float

    def to_row(order: Order):
        return np.array([[order.amount - order.rebate]])

    def combine(outputs, order: Order, params):
        return Price(price=float(outputs["m"][0]) * order.rebate * (params or {}).get("rate", 1))

    members = {"m": (lambda rows: rows.sum(axis=1), to_row)}
    with serve(save(tmp_path, members=members, combine=combine)) as (url, _):
        assert invoke(url, [{"amount": 5, "rebate": 2}], params={"rate": 10}).json()["predictions"] == [{"price": 60}]
        rejection = invoke(url, [{"amount": 99}])
    assert rejection.status_code == 400
    assert "amount" in rejection.text


def test_null_is_nan_only_where_the_sample_had_nan(tmp_path):
    data = pd.DataFrame({"gappy": [0.5, np.nan, 1.5], "complete": [0.5, 1.5, 2.5]})
    manifest = save(tmp_path, data, predict=lambda record: {key: repr(value) for key, value in record.items()})
    with serve(manifest) as (url, _):
        (result,) = predict_concurrently(url, [{"complete": None, "gappy": None}])
    assert list(result.items()) == [("complete", "None"), ("gappy", "nan")]


def test_frame_has_the_dtypes_of_the_sample_and_the_values_of_its_own_request(tmp_path):
    def describe(frame):
        columns = {key: f"{frame[key].dtype.kind}" for key in frame}
        return [{"kinds": columns, "code": code} for code in frame["code"].tolist()]

    data = pd.DataFrame({"day": pd.to_datetime(["2024-01-31", "2024-02-01"]), "code": [1, 2], "Flow Rate": [0.5, 1.5]})
    usual = {"Flow Rate": 2, "code": 7, "day": "2024-03-01"}
    odd = {"flow_rate": 2.5, "code": "01234", "day": "2024-03-01"}
    with serve(save(tmp_path, data, predict=describe, batched=True)) as (url, _):
        results = predict_concurrently(url, 100 * [usual, odd])
        results += invoke(url, [usual, odd]).json()["predictions"]

    usual_result = {"kinds": {"day": "M", "code": "i", "Flow Rate": "f"}, "code": 7}
    odd_result = {"kinds": {"day": "M", "code": "O", "flow_rate": "f"}, "code": "01234"}
    assert repr(results) == repr(101 * [usual_result, odd_result])
