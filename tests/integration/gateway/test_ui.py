"""The web UI, tested in a real browser."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from ensemble_runtime.dispatch.port import CascadeStatus
from ensemble_runtime.gateway.ui import load_page
from support.browser import Browser

Start = Callable[..., Any]
HTML = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}


def url(served: Any) -> str:
    host, port = served.address
    return f"http://{host}:{port}/"


@pytest.mark.browser
def test_ui_shows_placement_and_member_outputs(browser: Browser, served: Any) -> None:
    browser.open(url(served))
    shown = browser.shows("✓ ready", "batches of 8", "FP32, 4")
    assert all(word in shown for word in ("digits", "cpu-0", "a\t", "rows waiting"))
    browser.run("document.getElementById('input0').value = '1.5, 2, 3, 4e0'")
    browser.run("document.querySelector('button.main').click()")
    response = browser.shows("ensemble", "answered in", "disagreement", where="#answer")
    lines = {line.split()[0]: line.split()[1:] for line in response.splitlines() if line}
    assert lines["a"] == ["1.5", "2", "3", "4"] and lines["ensemble"] == ["2.5", "3", "4", "5"]
    browser.shows("1 so far")


@pytest.mark.browser
def test_ui_shows_member_logits_as_probabilities(browser: Browser, start: Start) -> None:
    tensor = {"name": "x", "datatype": "FP32", "shape": [2]}
    browser.open(url(start(tensors=[tensor], combination={"predictions": "Logits"})))
    browser.shows("✓ ready")
    browser.run("document.getElementById('input0').value = '-0.9, -0.1'")  # the members add 0, 1 and 2
    browser.run("document.querySelector('button.main').click()")
    lines = browser.shows("answered in", where="#answer").split()
    assert [lines[lines.index(name) + 1 :][:2] for name in ("ensemble", "a", "c")] == [
        ["0.1", "0.9"],
        ["0.31", "0.69"],
        ["0.31", "0.69"],
    ]


@pytest.mark.browser
def test_ui_shows_cascade_members_per_row(browser: Browser, start: Start) -> None:
    cascade = {"sameAnswer": "Always", "stages": [["a", "b"], ["c"]], "reached": [1, 0.5]}
    served = start(combination={"rule": "SoftVote", "cascade": cascade})
    served.pipeline.cascade = CascadeStatus((("a", "b"), ("c",)), (100, 30), None, 0, 0, 0.0, 0)
    browser.open(url(served))
    browser.shows("members asked for a row", "2.3", "of 3, planned 2.5")


@pytest.mark.browser
def test_ui_shows_unready_and_unreachable_server(browser: Browser, served: Any) -> None:
    served.pipeline.reason = "member b has no worker"
    browser.open(url(served))
    browser.shows("✗ not ready: member b has no worker")
    served.pipeline.reason = ""
    browser.shows("✓ ready")
    served.stop()
    browser.shows("✗ no answer")


@pytest.mark.browser
def test_ui_shows_server_errors_but_not_client_input(browser: Browser, served: Any) -> None:
    row = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 4], "data": [1, 2, 3, 4]}]}
    served.pipeline.failing = {"b": "<b>broken</b>"}
    assert served.post_json(row).status == 500
    assert served.post_json({"inputs": [{"name": "a secret"}]}).status == 400
    browser.open(url(served))
    shown = browser.shows("500 · members failed: b: <b>broken</b>", "The server's log says more", "invalid 1")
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
    shown = browser.shows("answered in", where="#answer")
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
    browser.shows("answered in", where="#answer")


@pytest.mark.browser
def test_ui_converts_csv_line_to_row(browser: Browser, served: Any, tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text("x_0,x_1,x_2,x_3\r\n1,2,3,4.5\r\n5,6,7,8\r\n")
    browser.open(url(served))
    browser.shows("✓ ready")
    browser.choose("#file", tmp_path / "rows.csv")
    value = "document.getElementById('input0').value"
    assert browser.run(f"new Promise(done => setInterval(() => {value} === '1, 2, 3, 4.5' && done(true), 20))")


@pytest.mark.parametrize("width", [360, 1600])
@pytest.mark.browser
def test_ui_fits_the_window(browser: Browser, served: Any, width: int) -> None:
    browser.open(url(served), width)
    browser.shows("✓ ready", "batches of 8")
    assert browser.run("document.documentElement.scrollWidth") <= width


@pytest.mark.browser
def test_ui_fits_twelve_members_and_pins_device_column(browser: Browser, start: Start) -> None:
    served = start(members=[f"resnet-{size}" for size in range(12)])
    browser.open(url(served), 1600)
    browser.shows("✓ ready", "resnet-11")
    region = "document.querySelector('.wide')"
    assert browser.run(f"{region}.scrollWidth <= {region}.clientWidth")
    browser.open(url(served), 360)
    browser.shows("✓ ready", "resnet-11")
    device = f"{region}.querySelector('tbody th').getBoundingClientRect().left"
    assert browser.run(f"{region}.scrollLeft = 500, {region}.scrollLeft") == 500
    assert browser.run(device) == browser.run(f"{region}.getBoundingClientRect().left")


def test_root_returns_server_metadata_to_non_browsers(served: Any) -> None:
    assert served.get("/").json == served.get("/v2").json


def test_ui_can_be_disabled(start: Start) -> None:
    served = start(serving={"page": False})
    head = f"GET / HTTP/1.1\r\nHost: h\r\nAccept: {HTML['Accept']}\r\n\r\n"
    assert served.exchange(head.encode()).json == served.get("/v2").json
    assert served.get("/v2/ensemble/status").status == 404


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
        for name in ("ink", "soft", "fill", "good", "bad"):
            low, high = sorted((luminance(colours[name]), luminance(colours["paper"])))
            assert (high + 0.05) / (low + 0.05) >= 4.5, name
