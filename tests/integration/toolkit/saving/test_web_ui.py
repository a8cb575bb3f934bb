"""The web UI of a saved function sends what its clients send, and shows what they get."""

from __future__ import annotations

import json
import subprocess

import numpy as np
import pytest
import requests
from sklearn.ensemble import RandomForestRegressor
from sklearn.linear_model import Ridge

import ensemblectl
from support.browser import Browser, find_chromium
from support.saving import serve, wait_for_engines

pytestmark = pytest.mark.browser


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    rows = np.random.default_rng(0).normal(size=(50, 1))
    forest = RandomForestRegressor(5, random_state=0).fit(rows, rows[:, 0])
    ridge = Ridge().fit(rows, rows[:, 0])

    def quote(record):
        row = np.array([[record["area"] or 0]], float)
        return {"sent": record, "score": float(forest.predict(row)[0] + ridge.predict(row)[0]), "price": 123456.78}

    data = [{"note": f"note {row}", "area": row + 0.5, "items": [{"count": row}]} for row in range(8)]
    folder = tmp_path_factory.mktemp("ui") / "saved"
    report = ensemblectl.save(folder, {"forest": forest}, predict=quote, data=data, verify=False)
    with serve(report.manifest) as (url, _):
        wait_for_engines(url)
        yield url


@pytest.fixture(scope="module")
def browser(tmp_path_factory):
    with Browser(find_chromium(), tmp_path_factory.mktemp("browser")) as browser:
        yield browser


@pytest.fixture
def page(browser, url):
    browser.open("about:blank")
    browser.open(f"{url}/")
    browser.shows("✓ ready")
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


def test_calls_are_shown_by_path(page, url):
    submit(page)
    shown = page.shows("forest\town method", "Calls of the models")
    assert "Placement" not in shown, "its cells get no rows"
    (statistics,) = requests.get(f"{url}/v2/models/stats", timeout=60).json()["model_stats"]
    assert {cell["errors"] for cell in statistics["cells"]} == {0}
