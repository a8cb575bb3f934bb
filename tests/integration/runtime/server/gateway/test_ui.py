"""The web UI, tested in a real browser."""

from __future__ import annotations

import json
import re
import threading
import urllib.request
from bisect import bisect_left
from collections.abc import Callable
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import ExifTags, Image

from ensemble_runtime.server.dispatch.port import CascadeStatus
from ensemble_runtime.server.gateway.telemetry.counters import (
    FINE_BOUNDS_SECONDS,
    LATENCY_BOUNDS_SECONDS,
    RequestCounters,
    RequestHistory,
)
from ensemble_runtime.server.gateway.telemetry.waiting import Waiting
from ensemble_runtime.server.gateway.ui.assets import load_page
from support.browser import Browser
from support.testbed.processes import free_ports

Start = Callable[..., Any]
HTML = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
TABLE = "/v2/ensemble/table"
GRAY = 128
PHOTO = {"name": "image", "datatype": "UINT8", "shape": [-1, -1, 3], "mediaTypes": ["image/jpeg", "image/png"]}
IRIS = [{"name": "x", "datatype": "FP32", "shape": [4], "columns": ["a", "b", "c", "d"]}]
PLAIN_OUTPUT = [{"name": "y", "datatype": "FP32", "shape": [4]}]
COLUMN_VALUES = "[...'abcd'].map(name => document.querySelector(`[name=${name}]`).value).join()"
RECORD = "/v2/ensemble/record"
V1 = "/v1/models/digits:predict"
ROW = b'{"instances": [[1, 2, 3, 4]]}'


def url(served: Any) -> str:
    host, port = served.address
    return f"http://{host}:{port}/"


def read_peak(browser: Browser, chart: str) -> float:
    label = browser.run(f"document.getElementById('{chart}').getAttribute('aria-label')")
    return float(re.findall(r"peak of ([\d.,]+)", label)[0].replace(",", ""))


def read_figures(browser: Browser) -> dict[str, list[str]]:
    """Return the value and the detail of each figure, by its name."""
    texts = browser.run("[...document.querySelectorAll('#figures div')].map(figure => figure.innerText)")
    return {name: lines for name, *lines in map(str.splitlines, texts)}


def predict(browser: Browser, text: str, *expected: str) -> str:
    """Type `text` into the form, submit it, and return the result once it contains `expected`."""
    browser.shows("✓ ready")
    browser.run(f"document.getElementById('input0').value = {json.dumps(text)}")
    browser.run("document.getElementById('answer').replaceChildren(); document.querySelector('button.main').click()")
    return browser.shows(*expected or ("Response time",), where="#answer")


@pytest.mark.browser
def test_ui_shows_placement_and_member_outputs(browser: Browser, served: Any) -> None:
    browser.open(url(served))
    shown = browser.shows("✓ ready", "batch size 8", "FP32, 4")
    assert all(word in shown for word in ("digits", "cpu-0", "a\t", "Queued rows"))
    assert "reference" in shown and "demoted:" in shown
    browser.run("document.getElementById('input0').value = '1.5, 2, 3, 4e0'")
    browser.run("document.querySelector('button.main').click()")
    response = browser.shows("ensemble", "Response time", "disagreement", where="#answer")
    lines = {line.split()[0]: line.split()[1:] for line in response.splitlines() if line}
    assert lines["a"] == ["1.5", "2", "3", "4"] and lines["ensemble"] == ["2.5", "3", "4", "5"]
    browser.shows("1 in total")


@pytest.mark.browser
def test_ui_shows_member_logits_as_probabilities(browser: Browser, start: Start) -> None:
    tensor = {"name": "x", "datatype": "FP32", "shape": [2]}
    browser.open(url(start(tensors=[tensor], combination={"predictions": "Logits"})))
    browser.shows("✓ ready")
    browser.run("document.getElementById('input0').value = '-0.9, -0.1'")  # the members add 0, 1 and 2
    browser.run("document.querySelector('button.main').click()")
    lines = browser.shows("Response time", where="#answer").split()
    assert [lines[lines.index(name) + 1 :][:2] for name in ("ensemble", "a", "c")] == [
        ["0.1", "0.9"],
        ["0.31", "0.69"],
        ["0.31", "0.69"],
    ]


@pytest.mark.browser
@pytest.mark.parametrize(
    ("output", "heading"),
    [
        ({"kind": "MultiClass", "predictions": "Logits"}, "probabilities: class 1 (0.75)"),
        ({"kind": "Regression"}, "logits"),
    ],
)
def test_ui_heads_only_raw_values_as_logits(
    browser: Browser, start: Start, output: dict[str, Any], heading: str
) -> None:
    tensor = {"name": "x", "datatype": "FP32", "shape": [2]}
    browser.open(url(start(tensors=[tensor], outputs=[tensor | output | {"name": "logits"}], members=["m"])))
    assert "logits" in predict(browser, ".25 .75"), "clients need the output's name"
    assert browser.run("document.querySelector('#answer h3').textContent") == heading


@pytest.mark.browser
def test_ui_shows_cascade_members_per_row(browser: Browser, start: Start) -> None:
    cascade = {"sameAnswer": "Always", "stages": [["a", "b"], ["c"]], "reached": [1, 0.5]}
    served = start(combination={"rule": "SoftVote", "cascade": cascade})
    served.pipeline.cascade = CascadeStatus((("a", "b"), ("c",)), (100, 30), None, 0, 0, 0.0, 0)
    browser.open(url(served))
    browser.shows("Members per row", "2.3", "of 3, planned 2.5")


@pytest.mark.browser
def test_ui_shows_unready_and_unreachable_server(browser: Browser, served: Any) -> None:
    served.pipeline.reason = "member b has no worker"
    browser.open(url(served))
    browser.shows("✗ not ready: member b has no worker")
    served.pipeline.reason = ""
    browser.shows("✓ ready")
    served.stop()
    shown = browser.shows("✗ server unreachable", "The last data arrived")
    assert "Requests/s" not in shown and "Placement" not in shown


@pytest.mark.browser
def test_ui_shows_a_hang_also_in_a_background_tab(browser: Browser, served: Any) -> None:
    browser.open(url(served))
    browser.shows("✓ ready", "no recent successes")
    assert served.post(ROW, path=V1).status == 200
    browser.shows("1 in total")
    assert read_figures(browser)["p50 latency"][0].endswith("s")

    served.pipeline.held.add("a")
    with ExitStack() as clients:
        for lane in ("fast", "aiohttp"):
            clients.enter_context(served.wire()).send(served.head(ROW, lane, path=V1) + ROW)
        assert served.wait_for_leases(2)
        served.pipeline.has_capacity = False
        clients.enter_context(served.wire()).send(served.head(ROW, path=V1) + ROW)
        uploader = clients.enter_context(served.wire())  # The server waits for this client, and not the reverse.
        uploader.send(served.head(ROW, path=V1) + ROW[:5])
        with browser.in_background():
            browser.shows("✗ 3 requests waiting, the oldest for", where="title")
        figures = read_figures(browser)
        assert figures["Waiting requests"][0] == "3" and read_peak(browser, "waiting") == 3
        assert figures["p50 latency"] == ["\u2013", "the requests are still waiting"]
    # Clients that give up leave nothing waiting, and get no error.
    assert "waiting" not in browser.shows("✗ 4 of 5 requests failed in the last minute", where="#state")


@pytest.mark.browser
@pytest.mark.parametrize(
    ("changes", "level", "text"),
    [
        ({"waiting": {"requests": 200, "oldest_seconds": 0.3}}, "good", "ready"),
        ({"waiting": {"requests": 1, "oldest_seconds": 9}, "latency": [[10.0, 5]]}, "warning", "1 request waiting"),
        ({"blocked_seconds": 7}, "bad", "a gateway has been blocked for 7 s"),
        ({"history": [{"age": 0, "failed": 9, "invalid": 9, "latency": []}]}, "good", "ready"),
        ({"history": [{"age": 0, "failed": 1, "invalid": 0, "latency": [[9, 999]]}]}, "good", "ready"),
        ({"history": [{"age": 61, "failed": 9, "invalid": 0, "latency": []}]}, "good", "ready"),
        ({"history": [{"age": 0, "failed": 1, "invalid": 0, "latency": [[9, 9]]}]}, "warning", "1 of 10 requests"),
        ({"latest_restart": {"age": 61, "cause": ""}}, "good", "ready"),
    ],
)
def test_ui_warns_only_of_what_clients_notice(
    browser: Browser, served: Any, changes: dict[str, Any], level: str, text: str
) -> None:
    status = json.dumps(served.get("/v2/ensemble/status").json | changes)
    browser.open(url(served))
    browser.shows("Traffic")
    health = browser.run(f'import("/v2/ensemble/ui/health.js").then(health => health.judgeHealth({status}, false))')
    assert health["level"] == level and text in health["text"]


@pytest.mark.browser
def test_ui_keeps_its_charts_through_an_outage(browser: Browser, start: Start) -> None:
    (port,) = free_ports(1)
    first = start(serving={"pagePort": port})
    first.pipeline.delays = {"a": 0.11}
    assert first.post(ROW, path=V1).status == 200
    browser.open(f"http://127.0.0.1:{port}/")
    browser.shows("✓ ready")
    first.stop()
    browser.shows("✗ server unreachable", "Old data: the charts end at")
    assert browser.run("document.getElementById('latency').checkVisibility()")
    assert read_peak(browser, "latency") >= 100
    assert "now" not in browser.run("document.getElementById('latency').textContent")

    start(serving={"pagePort": port})
    assert "Old data" not in browser.shows("⚠ the server restarted", "Requests/s")
    assert read_peak(browser, "latency") >= 100, "the new server has no history"


@pytest.mark.browser
def test_ui_shows_a_hung_server_as_unreachable(browser: Browser, served: Any) -> None:
    browser.open(url(served))
    browser.shows("✓ ready", "Requests/s")
    release = threading.Event()
    served.call_on_loop(release.wait)
    try:
        shown = browser.shows("✗ server unreachable: no response")
    finally:
        release.set()
    assert "Requests/s" not in shown
    assert int(re.findall(r"arrived (\d+) s ago", shown)[0]) >= 5
    browser.shows("✓ ready", "Requests/s")


@pytest.mark.browser
def test_ui_follows_a_restart_with_other_columns(browser: Browser, start: Start) -> None:
    (port,) = free_ports(1)
    settings = {"outputs": [PLAIN_OUTPUT[0] | {"kind": "Regression"}], "members": ["m"], "serving": {"pagePort": port}}
    first = start(tensors=IRIS, **settings)
    browser.open(f"http://127.0.0.1:{port}/")
    browser.shows("✓ ready")
    browser.type("[name=a]", "7")
    browser.press_enter()
    browser.shows("ensemble\t7\t1\t1\t1", where="#answer")
    first.stop()
    browser.shows("✗ server unreachable")

    start(tensors=[IRIS[0] | {"columns": ["d", "c", "b", "a"]}], **settings)
    assert "ensemble\t7" not in browser.shows("✓ ready", "another ensemble")
    browser.type("[name=a]", "7")
    browser.press_enter()
    browser.shows("ensemble\t1\t1\t1\t7", where="#answer")


@pytest.mark.browser
def test_ui_shows_traffic_that_only_fails(browser: Browser, served: Any) -> None:
    served.pipeline.failing = {"b": "broken"}
    browser.open(url(served))
    browser.shows("✓ ready")
    while "100% of the requests" not in (shown := browser.shows(where="#figures")):
        assert served.post_json({"instances": [[1, 2, 3, 4]]}, path="/v1/models/digits:predict").status == 500
    rates = dict(re.findall(r"(\w+)/s\n([\d.,]+)", shown))
    assert rates["Errors"] == rates["Requests"] != "0"


@pytest.mark.browser
def test_ui_estimates_any_latency_within_15_percent(browser: Browser, served: Any) -> None:
    browser.open(url(served))
    browser.shows("✓ ready")
    latencies = np.geomspace(2e-4, 80, 500).tolist()
    buckets = [[[bisect_left(FINE_BOUNDS_SECONDS, seconds), 10]] for seconds in latencies]
    estimates = browser.run(f"""import("/v2/ensemble/ui/charts.js").then(charts => {buckets}.map(
        counts => [.5, .99].map(share => charts.estimateQuantile(counts, {list(FINE_BOUNDS_SECONDS)}, share))))""")
    np.testing.assert_allclose(np.transpose(estimates), [latencies, latencies], rtol=0.15)


def test_histogram_counts_each_latency_in_its_bucket(monkeypatch: pytest.MonkeyPatch) -> None:
    counters = RequestCounters(["a"])
    expected = [0] * (len(LATENCY_BOUNDS_SECONDS) + 1)
    monkeypatch.setattr("ensemble_runtime.server.gateway.telemetry.counters.perf_counter_ns", lambda: 0)
    for seconds in (*LATENCY_BOUNDS_SECONDS, *np.geomspace(1e-5, 500, 300)):
        counters.record_success(1, -round(seconds * 1e9), 0, 0)
        expected[bisect_left(LATENCY_BOUNDS_SECONDS, seconds)] += 1
    assert counters.buckets == expected


@pytest.mark.browser
def test_ui_shows_server_errors_but_not_client_input(browser: Browser, served: Any) -> None:
    row = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 4], "data": [1, 2, 3, 4]}]}
    served.pipeline.failing = {"b": "<b>broken</b>"}
    assert served.post_json(row | {"id": "in-body"}).status == 500
    assert served.post(ROW, "aiohttp", path=V1, X_Request_Id="in-header").status == 500
    logged_id = served.post(ROW, path="/invocations", Content_Type="application/json").json["error"].split()[-1]
    assert served.post_json({"inputs": [{"name": "a secret"}]}).status == 400
    served.pipeline.held.add("a")
    assert served.post_json(row | {"parameters": {"timeout": 1000}}).status == 504
    browser.open(url(served))
    shown = browser.shows(
        "500\tPOST /v2/models/digits/infer\tin-body\tmembers failed: b: <b>broken</b>",
        f"500\tPOST {V1}\tin-header",
        f"500\tPOST /invocations\t{logged_id}",
        "504\tPOST /v2/models/digits/infer\tnone sent\ttimed out",
        "See the server log",
        "invalid 1",
    )
    assert "secret" not in shown


@pytest.mark.browser
def test_ui_escapes_class_names(browser: Browser, start: Start) -> None:
    tensor = {"datatype": "FP32", "shape": [2]}
    outputs = [{"name": "y", **tensor, "classes": ["<img src=x onerror=alert(1)>", "dog"]}]
    browser.open(url(start(tensors=[{"name": "x", **tensor}], outputs=outputs)))
    browser.shows("✓ ready")
    browser.run("document.querySelector('button.main').click()")
    browser.shows("<img src=x onerror=alert(1)>", "dog", where="#answer")
    assert browser.run("document.querySelectorAll('img').length") == 0


@pytest.mark.browser
def test_ui_accepts_and_escapes_text(browser: Browser, start: Start, tmp_path: Path) -> None:
    browser.open(url(start(tensors=[{"name": "x", "datatype": "BYTES", "shape": [1]}], members=["a"])))
    browser.shows("✓ ready", "x: BYTES, 1")
    browser.run("document.getElementById('input0').value = '3 <b>cats</b>, \\n1 dog'")
    browser.run("document.querySelector('button.main').click()")
    shown = browser.shows("ensemble", where="#answer table")
    assert shown.count("3 <b>cats</b>, ") == 2
    (tmp_path / "review.txt").write_text("from a file")
    browser.choose("#file", tmp_path / "review.txt")
    value = "document.getElementById('input0').value"
    browser.run(f"new Promise(done => setInterval(() => {value} === 'from a file' && done(), 20))")


@pytest.mark.parametrize("layout", [(3, 4, 6), (4, 6, 3)])
@pytest.mark.browser
def test_ui_converts_image_to_row(browser: Browser, start: Start, tmp_path: Path, layout: tuple[int, ...]) -> None:
    colours = np.zeros((4, 6, 3), np.uint8) + np.array([255, 0, 51], np.uint8)
    Image.fromarray(colours).save(tmp_path / "red.png")
    browser.open(url(start(tensors=[{"name": "x", "datatype": "FP32", "shape": list(layout)}])))
    browser.shows("✓ ready")
    browser.choose("#file", tmp_path / "red.png")
    value = "document.getElementById('input0').value"
    browser.run(f"new Promise(done => setInterval(() => {value}.startsWith('1, ') && done(), 20))")
    row = np.array([float(part) for part in browser.run(value).split(",")]).reshape(layout)
    expected = colours / 255 if layout[-1] == 3 else (colours / 255).transpose(2, 0, 1)
    np.testing.assert_allclose(row, expected, atol=1e-4)


@pytest.mark.browser
def test_ui_scales_image_to_max_length(browser: Browser, start: Start, tmp_path: Path) -> None:
    Image.new("RGB", (60, 20), (255, 0, 51)).save(tmp_path / "red.png")
    tensor = {"name": "x", "datatype": "UINT8", "shape": [-1, -1, 3], "maxLength": 30}
    browser.open(url(start(tensors=[tensor], combination={"predictions": "Values"})))
    browser.shows("✓ ready")
    browser.choose("#file", tmp_path / "red.png")
    value = "document.getElementById('input0').value"
    browser.run(f"new Promise(done => setInterval(() => {value}.startsWith('255, 0, 51') && done(), 20))")
    assert len(browser.run(value).split(",")) == 10 * 30 * 3
    browser.run("document.querySelector('button.main').click()")
    browser.shows("Response time", where="#answer")


@pytest.mark.browser
def test_ui_converts_csv_line_to_row(browser: Browser, served: Any, tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text("x_0,x_1,x_2,x_3\r\n1,2,3,4.5\r\n5,6,7,8\r\n")
    browser.open(url(served))
    browser.shows("✓ ready")
    browser.choose("#file", tmp_path / "rows.csv")
    value = "document.getElementById('input0').value"
    assert browser.run(f"new Promise(done => setInterval(() => {value} === '1, 2, 3, 4.5' && done(true), 20))")


@pytest.mark.parametrize(
    ("table", "row"),
    [
        ("x1,x2,x3,x4,species\n5.1,3.5,1.4,0.2,setosa\n", [5.1, 3.5, 1.4, 0.2]),
        ("0,1,2,3\n5.1,3.5,1.4,0.2\n", [5.1, 3.5, 1.4, 0.2]),
        (",a,b,c,d\n0,5.1,,1.4,0.2\n", [5.1, None, 1.4, 0.2]),
        ("a;b;c;d\r\n\u22125,1;3,5;1,4;0,2\r\n9;9;9;9\r\n", [-5.1, 3.5, 1.4, 0.2]),
    ],
)
def test_table_endpoint_returns_first_row(served: Any, table: str, row: list[float | None]) -> None:
    response = served.post(table.encode(), path=TABLE).json
    assert response["inputs"] == {"x": row}
    assert response["warnings"]  # about ignored columns, or columns taken by position


def test_table_endpoint_matches_names_and_has_a_limit(start: Start) -> None:
    served = start(tensors=IRIS, outputs=PLAIN_OUTPUT)
    assert served.post(b"id,d,c,b,a\n7,4,3,2,1\n", path=TABLE).json["inputs"] == {"x": [1, 2, 3, 4]}
    response = served.post(b"a,b,d\n1,2,4\n", path=TABLE)
    assert response.status == 400 and "missing columns: c" in response.json["error"]
    assert served.post(b"a,b,c,d\n" + b"1,2,3,4\n" * 9000, path=TABLE).status == 413


@pytest.mark.browser
def test_ui_reads_files_and_pasted_tables_by_column_name(browser: Browser, start: Start, tmp_path: Path) -> None:
    browser.open(url(start(tensors=IRIS, outputs=PLAIN_OUTPUT, members=["m"])))
    browser.shows("✓ ready")
    tensor = {"name": "x", "datatype": "FP32", "shape": [2, 4], "data": [1, 2, 3, 4, 9, 9, 9, 9]}
    files = {
        "long.csv": ("id,d,c,b,a\n7,4,3,2,1\n" + "8,9,9,9,9\n" * 9000).encode("utf-16"),
        "request.json": json.dumps({"inputs": [tensor]}).encode(),
        "records.json": json.dumps([{"d": 4, "c": 3, "b": 2, "a": 1, "id": "x"}]).encode(),
        "rows.json": b"[[1, 2, 3, 4], [9, 9, 9, 9]]",
        "lines.jsonl": b'{"b": 2, "a": 1, "c": 3, "d": 4}\n' * 9000,
    }
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
        browser.run("document.getElementById('random').click()")
        browser.choose("#file", tmp_path / name)
        browser.shows("Loaded the first row", where="#notes")
        assert browser.run(COLUMN_VALUES) == "1,2,3,4", name

    browser.paste("[name=a]", "d\tc\tb\ta\tid\n8\t7\t6\t\u22125\t17")
    browser.shows("Loaded the first row", where="#notes")
    browser.run("document.querySelector('button.main').click()")
    browser.shows("ensemble\t-5\t6\t7\t8", where="#answer")
    browser.paste("[name=a]", "a,b,d\n1,2,4")
    browser.shows("lacks these keys: c", where="#notes")


@pytest.mark.browser
def test_ui_takes_a_longer_row_and_keeps_it_after_an_error(browser: Browser, start: Start, tmp_path: Path) -> None:
    browser.open(url(start(tensors=IRIS, outputs=[PLAIN_OUTPUT[0] | {"kind": "Regression"}], members=["m"])))
    assert "Load a CSV or JSON file" in browser.shows("✓ ready")
    browser.paste("[name=a]", "flower 17\t5\t6\t7\t8\tsetosa")
    browser.shows("cells 2 to 5 of 6", "'flower 17', 'setosa'", where="#notes")
    for text, cause in {"1\t2\t3": "got 3 cells", '{"a": ': "not valid JSON", '{"e": 1}': "no key"}.items():
        browser.paste("[name=a]", text)
        browser.shows(cause, "kept its earlier values", where="#answer")
    Image.new("L", (8, 8)).save(tmp_path / "photo.jpg")
    browser.choose("#file", tmp_path / "photo.jpg")
    browser.shows("photo.jpg: got an image", where="#answer")
    browser.run("document.querySelector('button.main').click()")
    browser.shows("ensemble\t5\t6\t7\t8", where="#answer")

    # The form is sent before the server has parsed the paste.
    browser.run("document.getElementById('try').addEventListener('paste', event => event.target.form.requestSubmit())")
    browser.paste("[name=a]", "1\t2\t3\t4")
    browser.shows("ensemble\t1\t2\t3\t4", where="#answer")


@pytest.mark.browser
def test_ui_keeps_a_tensor_after_a_rejected_file(browser: Browser, served: Any, tmp_path: Path) -> None:
    (tmp_path / "other.json").write_text('{"z": [1]}')
    browser.open(url(served))
    browser.shows("✓ ready")
    browser.type("#input0", "5 6 7 8")
    browser.choose("#file", tmp_path / "other.json")
    browser.shows("no value for the input 'x'", where="#answer")
    assert browser.run("document.getElementById('input0').value") == "5 6 7 8"


@pytest.mark.browser
@pytest.mark.parametrize(
    ("size", "results"),
    [
        (2, dict.fromkeys(("6,1 2,8", "6,1\n2,8", "6,1, 2,8", "[6,1, 2,8]"), "6.1\t2.8") | {"6,1": "6\t1"}),
        (-1, dict.fromkeys(("6,1\t2,8\n", "6,1; 2,8"), "6.1\t2.8") | {"[6,1]": "6\t1", "6, 1, 2": "6\t1\t2"}),
        (-1, dict.fromkeys(("6,1 2,8", "6,1\n2,8", "6,1", "[6,1, 2,8]"), "'6,1' may be one number or two")),
        (-1, {"1,234\t5": "value 1 is '1,234'", "1 234,5\t6": "value 1 is '1 234,5'"}),
    ],
)
def test_ui_never_splits_a_cell_at_its_decimal_comma(
    browser: Browser, start: Start, size: int, results: dict[str, str]
) -> None:
    tensor = {"name": "x", "datatype": "FP64", "shape": [size]}
    browser.open(url(start(tensors=[tensor], members=["m"], combination={"predictions": "Values"})))
    for text, expected in results.items():
        is_error = "'" in expected
        predict(browser, text, expected if is_error else f"ensemble\t{expected}\n")


@pytest.mark.browser
@pytest.mark.parametrize("is_public", [True, False])
def test_ui_shows_other_values_with_each_click(browser: Browser, start: Start, is_public: bool) -> None:
    table = IRIS[0] | {"examples": ["71", "72", "73", "74", "81", "82", "83", "84"], "publicExamples": is_public}
    browser.open(url(start(tensors=[table], outputs=PLAIN_OUTPUT)))
    browser.shows("✓ ready")
    rows = [browser.run(f"document.getElementById('random').click(); {COLUMN_VALUES}") for _ in range(2)]
    if is_public:
        assert rows == ["81,82,83,84", "71,72,73,74"]
        return
    values = [float(value) for row in rows for value in row.split(",")]
    assert len(set(values)) > 4 and max(values) < 10
    browser.shows("synthetic", where="#notes")


@pytest.mark.browser
def test_ui_keeps_a_decimal_comma_in_its_field(browser: Browser, start: Start) -> None:
    browser.open(url(start(tensors=IRIS, outputs=[PLAIN_OUTPUT[0] | {"kind": "Regression"}], members=["m"])))
    browser.shows("✓ ready")
    browser.paste("[name=a]", "31,5")
    browser.press_enter()
    browser.shows("ensemble\t31.5\t1\t1\t1", where="#answer")
    browser.type("[name=a]", "1,234")
    assert browser.shows(where="#answer") == "", "a result never stays below other inputs"
    browser.press_enter()
    browser.shows("column 'a': got '1,234'", where="#answer")


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("1 2  3 4", "1 2 3 4"),
        ("\t2\t3\t\r\n", "null 2 3 null"),
        ("1,5\t2,5\t3\t4", "1.5 2.5 3 4"),
        ("1,5;2;3;", "1.5 2 3 null"),
        (",2.5, 3,4", "null 2.5 3 4"),
        ("A;B;C;D\n1,5;2;3;4\n", "1.5 2 3 4"),
        (",a,b,c,d\n0,1,,3,4\n", "1 null 3 4"),
        ('{"columns": ["a", "b", "c", "d"], "data": [[1, 2, 3, 18446744073709551617]]}', "1 2 3 18446744073709551617"),
        ('\ufeff{"instances": [{"a": 1, "b": "2", "c": null, "d": [4]}]}', '1 "2" null [4]'),
        ("[1, 2, 3, 4]", "1 2 3 4"),
        ("1,2,3,4,0", "1 2 3 4"),
        ("2024-01-31;1,5;;NA;4;setosa", "1.5 null null 4"),
        ("6,1 2,8 4,7 1,2", "6.1 2.8 4.7 1.2"),
        ("6,1, 2,8, 4,7, 1", "6.1 2.8 4.7 1"),
    ],
)
def test_record_endpoint_reads_rows_as_people_paste_them(start: Start, text: str, values: str) -> None:
    response = start(tensors=IRIS, outputs=PLAIN_OUTPUT).post(text.encode(), path=RECORD)
    assert response.json["record"] == [list(pair) for pair in zip("abcd", values.split(), strict=True)]


def test_record_endpoint_rejects_what_it_cannot_place(start: Start) -> None:
    served = start(tensors=IRIS, outputs=PLAIN_OUTPUT)
    causes = {
        b"1,2,3": "got 3 cells",
        b"1,2,setosa,3,4": "got 5 cells",
        b"1,234;2;3;4": "thousands",
        b"e,f\n1,2": "add a header",
        b'{"a": ': "not valid JSON",
        b"[" * 100_000: "not valid JSON",
        b"[]": "4 values",
        b"": "empty",
    }
    for body, cause in causes.items():
        response = served.post(body, path=RECORD)
        assert (response.status, cause in response.json["error"]) == (400, True), response.json
    assert served.exchange(served.head(b"1" * (2**20 + 1), path=RECORD)).status == 413


@pytest.mark.browser
def test_ui_starts_with_the_first_example_and_shows_exact_values(browser: Browser, start: Start) -> None:
    examples = ["50", "0.123456789", "1234567.8", "0.00000123456", "1", "1", "1", "1"]
    outputs = [PLAIN_OUTPUT[0] | {"kind": "Regression"}]
    browser.open(url(start(tensors=[IRIS[0] | {"examples": examples}], outputs=outputs, members=["m"])))
    browser.shows("✓ ready")
    browser.run("document.querySelector('button.main').click()")
    browser.shows("ensemble\t50\t0.12345679\t1234567.8\t0.00000123456\n", where="#answer")


@pytest.mark.browser
def test_ui_shows_scalars_in_one_table(browser: Browser, start_items: Start) -> None:
    outputs = [{"name": "id", "datatype": "INT64", "shape": []}, {"name": "price", "datatype": "FP64", "shape": []}]
    result = {"id": np.array(2**60 + 1), "price": np.array(123456.78)}
    browser.open(url(start_items([{"name": "x", "datatype": "FP32", "shape": [1]}], outputs, lambda _: result)))
    predict(browser, "1", f"ensemble\t{2**60 + 1}\t123456.78")
    assert browser.run("document.querySelectorAll('#answer table').length") == 1


@pytest.mark.browser
def test_ui_parses_the_values_of_a_tensor(browser: Browser, start: Start) -> None:
    browser.open(url(start(members=["m"])))
    assert "ensemble\t-5\t2\t3\t4" in predict(browser, "\u22125 2 3 4")
    predict(browser, "x1,x2,x3,x4", "value 1 is 'x1'")
    predict(browser, "0,5.1,,1.4,0.2", "got 5 values, expected 4")


@pytest.mark.browser
@pytest.mark.parametrize("prefix", ["/iris/", "/iris"])
def test_ui_works_behind_a_path_prefix(browser: Browser, served: Any, prefix: str) -> None:
    class Proxy(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if not self.path.startswith("/iris"):
                return self.send_error(404)
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))) or None
            headers = {name: value for name, value in self.headers.items() if name not in ("Host", "Accept-Encoding")}
            target = url(served) + self.path.removeprefix("/iris").lstrip("/")
            with urllib.request.urlopen(urllib.request.Request(target, body, headers), timeout=20) as response:
                self.send_response(200)
                self.send_header("Content-Type", response.headers["Content-Type"])
                self.end_headers()
                self.wfile.write(response.read())
            return None

        def do_POST(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
        try:
            browser.open(f"http://127.0.0.1:{proxy.server_port}{prefix}")
            assert "ensemble\t2\t3\t4\t5" in predict(browser, "a,b,c,d\n1,2,3,4")
        finally:
            proxy.shutdown()


@pytest.mark.browser
@pytest.mark.parametrize(
    ("output", "values", "expected", "marked"),
    [
        ({"shape": [3], "kind": "MultiClass", "classes": ["a", "b", "c"]}, ".2 .7 .1", "y: b (0.7)", ["0.7"]),
        ({"shape": [3]}, ".2 .1 .7", "y: class 2 (0.7)", ["0.7"]),
        ({"shape": [1], "kind": "Binary", "classes": ["no", "yes"]}, ".25", "y: no (0.75)", ["0.75"]),
        ({"shape": [3], "kind": "MultiLabel", "classes": ["a", "b", "c"]}, ".9 .2 .6", "a (0.9), c", ["0.9", "0.6"]),
        ({"shape": [2], "kind": "Regression"}, ".25 .75", "ensemble\t0.25\t0.75", []),
        ({"shape": [2], "kind": "MeanVariance", "spread": "StdDev"}, "3 2", "mean\tstandard deviation", []),
        ({"shape": [2], "kind": "Quantiles", "quantiles": [0.1, 0.9]}, "3 4", "quantile 0.1\tquantile 0.9", []),
        ({"shape": [10], "kind": "Embedding"}, "1 " * 10, "cannot visualize", []),
        ({"shape": [2, 2, 2], "kind": "Segmentation", "classes": ["air", "bone"]}, "1 0 0 0 0 1 1 1", "bone\t75%", []),
        ({"shape": [2, 6], "kind": "Detection", "classes": ["cat"]}, "1 2 3 4 .5" + " 0" * 7, "y: 1 box\n", []),
    ],
    ids=lambda value: value.get("kind", "undeclared") if isinstance(value, dict) else "",
)
def test_ui_shows_each_output_kind(
    browser: Browser, start: Start, output: dict[str, Any], values: str, expected: str, marked: list[str]
) -> None:
    tensor = {"name": "x", "datatype": "FP32", "shape": output["shape"]}
    changes = {"outputs": [tensor | output | {"name": "y"}], "combination": {"predictions": "Probabilities"}}
    browser.open(url(start(tensors=[tensor], members=["m"], **changes)))
    assert expected in predict(browser, values)
    assert browser.run("[...document.querySelectorAll('tbody tr:first-child mark')].map(x => x.textContent)") == marked


def read_pixel(browser: Browser, x: float, y: float) -> list[int]:
    """Return the color of the displayed photo at these fractions of its width and height."""
    read = f"canvas.getContext('2d').getImageData({x} * canvas.width, {y} * canvas.height, 1, 1)"
    script = f"(canvas => [...{read}.data])(document.querySelector('canvas.photo'))"
    return list(browser.run(script)[:3])


def upload(browser: Browser, served: Any, file: Path, *expected: str) -> str:
    browser.open(url(served))
    browser.shows("✓ ready", "a file")
    browser.choose("#input0", file)
    return browser.shows(*expected, where="#answer")


@pytest.mark.browser
@pytest.mark.parametrize("suffix", ["jpg", "webp"])
def test_ui_draws_boxes_on_the_photo(browser: Browser, start_items: Start, tmp_path: Path, suffix: str) -> None:
    """The JPEG is stored sideways. The server cannot read WebP, so it must receive another format."""
    file = tmp_path / f"photo.{suffix}"
    if suffix == "jpg":
        exif = Image.Exif()
        exif[ExifTags.Base.Orientation] = 6
        Image.new("L", (1000, 2000), GRAY).save(file, exif=exif)
    else:
        Image.new("L", (2000, 1000), GRAY).save(file, lossless=True)
    received = []

    def detect(item: dict[str, Any]) -> dict[str, Any]:
        received.append(item["image"])
        return {"boxes": np.array([[500, 250, 1500, 750, 0.875, 1], [0] * 6], np.float32)}

    boxes = {"name": "boxes", "datatype": "FP32", "shape": [-1, 6], "kind": "Detection", "classes": ["cat", "dog"]}
    upload(browser, start_items([PHOTO], [boxes], detect), file, "boxes: 1 box", "dog", "0.875")
    assert received[0] == file.read_bytes() if suffix == "jpg" else received[0].startswith(b"\x89PNG")
    assert browser.run("(canvas => [canvas.width, canvas.height])(document.querySelector('canvas'))") == [1024, 512]
    for x, y in ((0.25, 0.5), (0.75, 0.5), (0.5, 0.25), (0.5, 0.75), (0.251, 0.24)):  # four edges, and the label
        assert read_pixel(browser, x, y) != [GRAY] * 3
    assert read_pixel(browser, 0.5, 0.5) == read_pixel(browser, 0.9, 0.9) == [GRAY] * 3


@pytest.mark.browser
@pytest.mark.parametrize("has_labels", [True, False])
def test_ui_draws_a_mask_on_the_photo(browser: Browser, start_items: Start, tmp_path: Path, has_labels: bool) -> None:
    Image.new("L", (1600, 1200), GRAY).save(tmp_path / "photo.png")
    labels = np.zeros((1200, 1600), np.int64)
    labels[:600, 800:] = 1
    scores = {"name": "scores", "datatype": "FP32", "shape": [2, -1, -1], "kind": "Segmentation"}
    scores |= {"predictions": "Probabilities", "classes": ["background", "road"], "onRequest": has_labels}
    mask = {"name": "mask", "datatype": "INT64", "shape": [-1, -1], "kind": "Label", "of": "scores"}
    result = {"mask": labels, "scores": np.stack([1 - labels, labels]).astype(np.float32)}
    served = start_items([PHOTO], [scores, mask] if has_labels else [scores], lambda _: result)
    upload(browser, served, tmp_path / "photo.png", "mask of 1200 × 1600", "road\t25%")
    assert served.pipeline.seen[0].outputs == (int(has_labels),)
    assert read_pixel(browser, 0.51, 0.49) != [GRAY] * 3
    assert read_pixel(browser, 0.49, 0.49) == read_pixel(browser, 0.51, 0.51) == [GRAY] * 3


@pytest.mark.browser
def test_ui_shows_progress_and_offers_a_resulting_file(browser: Browser, start_items: Start, tmp_path: Path) -> None:
    (tmp_path / "case.nii.gz").write_bytes(bytes(2048))
    scan = {"name": "scan", "datatype": "BYTES", "shape": [], "mediaTypes": ["application/gzip"]}
    served = start_items([scan], [scan | {"name": "mask"}], lambda item: {"mask": item["scan"] * 2})
    upload(browser, served, tmp_path / "case.nii.gz", "Download (application/gzip, 4 KiB)")
    assert browser.run("document.querySelector('#answer a').download") == "mask.nii.gz"
    served.pipeline.delay = 60
    browser.run("document.querySelector('button.main').click()")
    browser.shows("Running … 0%", where="#answer")
    served.pipeline.leases[-1].progress = 0.5
    browser.shows("Running … 50%", where="#answer")
    browser.open("about:blank")
    assert served.idle(), "leaving the page cancels its request"


def test_history_keeps_five_minutes_of_intervals() -> None:
    counters = RequestCounters(["a"])
    history = RequestHistory(counters)
    for second in range(401):
        counters.record_success(2, 0, 0, 0)
        history.sample(second, Waiting(1000 - second, 0))
    *intervals, incomplete = history.get_intervals(402, Waiting(7, 0))
    assert (incomplete["age"], incomplete["seconds"], incomplete["waiting"], intervals[-1]["waiting"]) == (0, 2, 7, 604)
    assert [interval["age"] for interval in intervals] == list(range(297, 0, -5))
    assert {(x["seconds"], x["rows"], sum(count for _, count in x["latency"])) for x in intervals} == {(5, 10, 5)}


@pytest.mark.browser
def test_ui_charts_traffic_from_before_it_was_opened(
    browser: Browser, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ensemble_runtime.server.gateway.telemetry.counters.SAMPLE_SECONDS", 1)
    served = start()
    served.pipeline.delays = {"a": 0.11}
    while not any(interval["rows"] for interval in served.get("/v2/ensemble/status").json["history"][:-1]):
        served.post_json({"instances": [[1, 2, 3, 4]]}, path="/v1/models/digits:predict")
    browser.open(url(served))
    browser.shows("✓ ready", "5 min")
    for chart, least in (("throughput", 1), ("latency", 100)):
        assert read_peak(browser, chart) >= least
        assert browser.run(f"document.querySelector('#{chart} path').getAttribute('d')").startswith("M")


@pytest.mark.parametrize("width", [360, 1600])
@pytest.mark.browser
def test_ui_fits_the_window_and_starts_with_the_form(browser: Browser, served: Any, width: int) -> None:
    browser.open(url(served), width)
    browser.shows("✓ ready", "batch size 8")
    assert browser.run("document.documentElement.scrollWidth") <= width
    form_bottom = browser.run("document.getElementById('try').getBoundingClientRect().bottom")
    assert form_bottom < browser.run("Math.min(innerHeight, document.getElementById('figures').offsetTop)")


@pytest.mark.browser
def test_ui_fits_twelve_members_and_pins_device_column(browser: Browser, start: Start) -> None:
    served = start(members=[f"resnet-{size}" for size in range(12)])
    browser.open(url(served), 1600)
    browser.shows("✓ ready", "resnet-11")
    region = "document.querySelector('#matrix .wide')"
    assert browser.run(f"{region}.scrollWidth <= {region}.clientWidth")
    browser.open(url(served), 360)
    browser.shows("✓ ready", "resnet-11")
    browser.shows("Scroll the table sideways")
    device = f"{region}.querySelector('tbody th').getBoundingClientRect().left"
    assert browser.run(f"{region}.scrollLeft = 500, {region}.scrollLeft") == 500
    assert browser.run(device) == browser.run(f"{region}.getBoundingClientRect().left")


def test_root_returns_server_metadata_to_non_browsers(served: Any) -> None:
    assert served.get("/").json == served.get("/v2").json | {"status": "alive"}


def test_only_scripts_are_served(served: Any) -> None:
    assert served.get("/v2/ensemble/ui/main.js").status == 200
    assert served.get("/v2/ensemble/ui/..%2Fform.py").status == 404


def test_ui_can_be_disabled(start: Start) -> None:
    served = start(serving={"page": False})
    head = f"GET / HTTP/1.1\r\nHost: h\r\nAccept: {HTML['Accept']}\r\n\r\n"
    assert served.exchange(head.encode()).json == served.get("/").json
    for path in ("/v2/ensemble/status", "/v2/ensemble/ui/main.js", RECORD):
        assert served.get(path).status == 404
    assert served.post(b"a,b,c,d\n1,2,3,4\n", path=TABLE).status == 404


def test_ui_is_small_and_has_enough_contrast() -> None:
    """All text colours meet the WCAG 2.1 contrast ratio."""
    body, _ = load_page()
    assert len(body) < 100_000

    def luminance(colour: str) -> float:
        digits = colour if len(colour) == 6 else "".join(c * 2 for c in colour)
        parts = [int(digits[i : i + 2], 16) / 255 for i in (0, 2, 4)]
        red, green, blue = (p / 12.92 if p <= 0.04045 else ((p + 0.055) / 1.055) ** 2.4 for p in parts)
        return 0.2126 * red + 0.7152 * green + 0.0722 * blue

    schemes = re.findall(r":root \{(.*?)\}", body.decode(), re.DOTALL)
    assert len(schemes) == 2
    for scheme in schemes:
        colours = dict(re.findall(r"--(\w+): #([0-9a-f]+)", scheme))
        for name in ("ink", "soft", "fill", "good", "warning", "bad"):
            low, high = sorted((luminance(colours[name]), luminance(colours["paper"])))
            assert (high + 0.05) / (low + 0.05) >= 4.5, name
