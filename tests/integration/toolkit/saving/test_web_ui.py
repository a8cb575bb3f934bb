"""The web UI of a saved function sends what its clients send, and shows what they get."""

from __future__ import annotations

import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import requests
from PIL import Image
from sklearn.ensemble import RandomForestRegressor
from sklearn.linear_model import LogisticRegression, Ridge

import ensemblectl
from support.browser import Browser, find_chromium
from support.saving import post_record, serve, wait_for_engines

pytestmark = pytest.mark.browser

RECORD = {"note": "", "area": 1.5, "items": [], "account": 2**50}
COLOURS = ["red", "lime", "blue", "white"]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """The URL, and the curl commands that `up` prints."""
    rows = np.random.default_rng(0).normal(size=(50, 1))
    forest = RandomForestRegressor(5, random_state=0).fit(rows, rows[:, 0])
    ridge = Ridge().fit(rows, rows[:, 0])

    def quote(record):
        if record["note"] == "crash":
            os._exit(7)
        while record.get("lock") and Path(record["lock"]).exists():
            time.sleep(0.05)
        row = np.array([[record["area"] or 0]], float)
        return {"sent": record, "score": float(forest.predict(row)[0] + ridge.predict(row)[0]), "price": 123456.78}

    data = [RECORD | {"note": f"note {row}", "area": row + 0.5, "items": [{"count": row}]} for row in range(8)]
    folder = tmp_path_factory.mktemp("ui") / "saved"
    report = ensemblectl.save(folder, {"forest": forest}, predict=quote, data=data, verify=False)
    with serve(report.manifest) as (url, commands):
        wait_for_engines(url)
        yield url, commands


@pytest.fixture(scope="module")
def url(server):
    return server[0]


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with Browser(find_chromium(), tmp_path_factory.mktemp("browser")) as browser:
        yield browser


@pytest.fixture
def page(browser, url):
    browser.open("about:blank")
    browser.open(f"{url}/")
    browser.shows("Traffic")
    return browser


def submit(page):
    """Return the text of the response."""
    page.run("document.querySelector('button.main').click()")
    page.shows("Response time", where="#answer")
    return page.run("document.getElementById('response').textContent")


def read_sent(response):
    return json.loads(response)["predictions"][0]["sent"]


def choose_kind(page, key, kind):
    select = f"document.querySelector('[name={key}]').previousElementSibling"
    page.run(f"{select}.value = '{kind}'; {select}.dispatchEvent(new Event('change'))")


def test_loaded_record_arrives_unchanged(page, tmp_path):
    record = {
        "items": [{"count": 2**64 + 1}],
        "area": None,
        "extra": "01234",
        "note": "",
        "size": 2.0,
        "lines": "a\r\n",
    }
    (tmp_path / "records.jsonl").write_text(f"{json.dumps(record)}\n{{}}\n")
    page.choose("#file", tmp_path / "records.jsonl")
    page.shows("Loaded the first row")
    assert page.run("document.querySelector('[name=items]').previousElementSibling.value") == "JSON"
    assert repr(read_sent(submit(page))) == repr(record)
    page.shows(str(2**64 + 1), "price\t123456.78", where="#answer table")


def test_key_may_be_null_or_omitted(page):
    choose_kind(page, "note", "null")
    choose_kind(page, "items", "omitted")
    choose_kind(page, "account", "omitted")
    page.type("[name=area]", "\u221231,50")
    assert read_sent(submit(page)) == {"note": None, "area": -31.5}


def test_curl_command_repeats_the_request(page):
    text = 'it\'s $(echo a) `b` <img src=x> \\ "é"'
    page.type("[name=note]", text)
    response = submit(page)
    assert read_sent(response)["note"] == text
    assert page.run("document.querySelectorAll('img').length") == 0
    command = page.run("document.getElementById('command').textContent")
    assert subprocess.run(["sh", "-c", command], capture_output=True, check=True).stdout.decode() == response


def test_command_of_up_sends_the_types_of_the_form(page, server):
    (command,) = server[1]
    sent = read_sent(subprocess.run(command, capture_output=True, check=True).stdout)
    assert type(sent["account"]) is int
    assert sent == read_sent(submit(page))


def test_random_values_differ(page):
    areas = set()
    for _ in range(5):
        page.run("document.getElementById('random').click()")
        sent = read_sent(submit(page))
        assert type(sent["account"]) is int and sent["account"] < 10, "the values of `data` are private"
        areas.add(sent["area"])
    assert len(areas) > 1


def test_array_with_decimal_commas_is_not_sent(page):
    page.type("[name=items]", "[6,1, 2,8]")
    page.press_enter()
    page.shows("column 'items'", "decimal points", where="#answer")


def test_hang_and_restart_are_shown(page, url, tmp_path):
    lock = tmp_path / "lock"
    lock.touch()
    with ThreadPoolExecutor(59) as clients:
        try:
            for _ in range(59):
                clients.submit(post_record, url, RECORD | {"lock": str(lock)})
            assert "ready" not in page.shows("59 requests waiting, the oldest for", where="#state")
            page.shows("Waiting requests\n59", "p50 latency\n\u2013", where="#figures")
        finally:
            lock.unlink()

    request_id = post_record(url, RECORD | {"note": "crash"}).json()["error"].split()[-1]
    page.shows("a process restarted", "failed in the last minute", where="#state")
    page.shows("Process restarts\n1\n", "exited with code 7", where="#figures")
    page.shows(f"500\tPOST /v1/models/saved:predict\t{request_id}", where="#trouble")


def test_photo_is_loaded_and_scores_are_not_taken_for_classes(browser, tmp_path):
    def measure_colour(record):
        return np.asarray(Image.open(record["photo"]), np.float32).mean(axis=(0, 1))[None] / 255

    def pick_labels(probabilities, record):
        best = probabilities[0].argsort()[::-1][:3]
        return {"labels": [COLOURS[index] for index in best], "scores": probabilities[0, best]}

    photos = [{"photo": tmp_path / f"{colour}.jpg"} for colour in COLOURS]
    for colour, record in zip(COLOURS, photos, strict=True):
        Image.new("RGB", (8, 8), colour).save(record["photo"])
    rows = np.concatenate(list(map(measure_colour, photos)))
    models = {"affine": LogisticRegression(), "linear": LogisticRegression(fit_intercept=False)}
    members = {name: (model.fit(rows, range(4)), measure_colour) for name, model in models.items()}
    saved = ensemblectl.save(tmp_path / "saved", members, postprocess=pick_labels, data=photos, verify=False)

    with serve(saved.manifest) as (url, _):
        browser.open(f"{url}/")
        browser.shows("Load a CSV, JSON or image file")
        browser.choose("#file", tmp_path / "blue.jpg")
        browser.shows("Loaded blue.jpg", where="#notes")
        assert json.loads(submit(browser))["predictions"][0]["labels"][0] == "blue"
        browser.run("document.getElementById('members').click()")
        best_score = json.loads(submit(browser))["predictions"][0]["scores@affine"][0]
        shown = browser.shows("ensemble\tblue", "affine\tblue", f"affine\t{best_score}", where="#answer")
        assert "class" not in shown


def test_calls_are_shown_by_path(page, url):
    submit(page)
    shown = page.shows("forest\town method", "Calls of the models")
    assert "Placement" not in shown, "its cells get no rows"
    (statistics,) = requests.get(f"{url}/v2/models/stats", timeout=60).json()["model_stats"]
    assert {cell["errors"] for cell in statistics["cells"]} == {0}
