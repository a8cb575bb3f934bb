"""The sample selects the fast path. Records and results that it lacks are still those of plain Python."""

from __future__ import annotations

from random import Random

import numpy as np
import pytest
import requests

import ensemblectl
from support.saving import allow_rounding, post_record, predict_concurrently, serve, sum_metric
from support.seeds import read_seed

ORIGINAL_CALLS = "ensemble_transform_original_calls_total"
ODD_VALUES = [None, 2**63 + 1, -(2**53) - 1, 0.5, "é" * 3000, True, [], [1, "a"], {"deep": [{"x": None}]}]


def total(rows):
    return rows.sum(axis=1)


def measure(record):
    width = 5 if record.get("is_wide") else 2
    return np.full((1 + record["count"] % 3, width), record["amount"] - record.get("rebate", 1))


def decide(outputs, record):
    score = float(outputs["m"].sum())
    if "branch" in record:
        return [record["branch"], {"score": record["branch"]}, {"score": score, "why": record}][record["count"] % 3]
    return {"score": score, "note": repr(record.get("note", "absent"))}


def compute(record):
    return decide({"m": total(measure(record))}, record)


def draw_usual(random):
    return {"count": random.randrange(100), "amount": random.random(), "note": random.choice(["new", "old"])}


def draw_unseen(random):
    record = draw_usual(random)
    changes = {"rebate": 3, "is_wide": True, "note": None, "count": 2**53 + 1, "branch": random.choice(ODD_VALUES)}
    record |= {key: value for key, value in changes.items() if random.random() < 0.3}
    if random.random() < 0.2:
        del record["note"]
    return record


def save(folder, members, combine, data, **options):
    return ensemblectl.save(folder / "saved", members, combine, data=data, verify=False, **options)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    random = Random(0)
    data = [draw_usual(random) for _ in range(20)]
    with serve(save(tmp_path_factory.mktemp("sent"), {"m": (total, measure)}, decide, data).manifest) as (url, _):
        yield url


def test_unseen_records_and_branches_equal_plain_python(url):
    random = Random(read_seed() or 1)
    records = [draw_unseen(random) for _ in range(300)]
    assert predict_concurrently(url, records) == allow_rounding(list(map(compute, records)))


def test_only_rows_of_another_size_run_on_the_original(url):
    before = sum_metric(url, ORIGINAL_CALLS)
    predict_concurrently(url, [{"count": 1, "amount": 2.0, "is_wide": index == 0} for index in range(8)])
    assert sum_metric(url, ORIGINAL_CALLS) == before + 1


def test_needed_key_is_named(url):
    response = post_record(url, {"count": 1})
    assert response.status_code == 400
    assert "amount" in response.json()["error"]


def test_tensor_view_rejects_a_key_that_it_would_lose(url):
    def post(text):
        return requests.post(f"{url}/invocations", data=text, headers={"content-type": "text/csv"}, timeout=60)

    assert post("count,amount,note\n1,2.5,new\n").status_code == 200
    response = post("count,amount,note,rebate\n1,2.5,new,3\n")
    assert response.status_code == 400
    assert "rebate" in response.text


def test_code_that_reads_all_values_gets_them_in_the_order_of_the_client(tmp_path):
    members = {"m": (lambda rows: rows @ [1.0, 10.0], lambda record: np.array([list(record.values())]))}
    report = save(tmp_path, members, lambda y, _: float(y["m"][0]), [{"a": 1.0, "b": 2.0}, {"a": 3.0, "b": 5.0}])
    with serve(report.manifest) as (url, _):
        assert predict_concurrently(url, [{"b": 3.0, "a": 4.0}]) == [43]


def test_texts_keep_their_own_state_until_combine(tmp_path):
    kept = {}

    def count(text):
        kept["text"] = text
        return np.array([[float(len(text))]])

    report = save(tmp_path, {"m": (total, count)}, lambda y, _: f"{kept['text']} {y['m'][0]}", ["a", "bb", "ccc"])
    texts = [f"client {index}" for index in range(100)]
    with serve(report.manifest) as (url, _):
        assert predict_concurrently(url, texts) == [f"{text} {float(len(text))}" for text in texts]
