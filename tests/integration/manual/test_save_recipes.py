"""Follows the pages about `save`, and compares their responses with the notebook's own objects."""

from __future__ import annotations

import json
import os
import shlex
import sys
from typing import Any

import numpy as np
import pytest

from support.doc_examples import KEEP_VERSIONS
from support.environments import UV
from support.main_job import run
from support.manual.editing import read_listing
from support.manual.pages import CAPTURE_LOG, Page
from support.manual.reader import Reader, find_output
from support.wheels import build_wheel

pytestmark = pytest.mark.timeout(1800)


def install(reader: Reader, page: Page) -> None:
    """For a capture, run the page's installation with a wheel, in an empty environment. That needs a network."""
    if CAPTURE_LOG not in os.environ:
        return
    environment = reader.folder.parent / "venv"
    wheel = build_wheel(reader.folder.parent)
    command = page.find("pip install").text.replace("'.[", f"'{wheel}[").replace(KEEP_VERSIONS, "")
    run(UV, "venv", "--no-project", "--python", sys.executable, environment)
    run(UV, *shlex.split(command, comments=True), "--python", environment, cwd=reader.folder)

    reader.activate(environment / "bin")
    reader.environment.pop("PYTHONPATH", None)
    reader.replacements[str(environment)] = "/home/you/project/.venv"
    assert str(environment) in reader.run_cell("import ensemblectl; print(ensemblectl.__file__)")


def compute(reader: Reader, expression: str) -> Any:
    """Return the values of an array or a tensor in the notebook."""
    return json.loads(reader.run_cell(f"print(({expression}).tolist())"))


def read_records(page: Page) -> list[Any]:
    """Return the records of the page's first request."""
    words = shlex.split(page.find("curl").text)
    return json.loads(words[words.index("--json") + 1])["instances"]


def read_predictions(response: str) -> list[Any]:
    return json.loads(response)["predictions"]


@pytest.mark.slow
def test_installation(reader: Reader) -> None:
    page = Page("docs/start/install.md")
    install(reader, page)

    assert "errors: 0" in reader.type(page.find("doctor"), keep=r"(?s)libraries.*")


@pytest.mark.slow
def test_first_tutorial(reader: Reader) -> None:
    page = Page("docs/start/first-ensemble.md")
    install(reader, page)
    served = read_predictions(find_output(reader.follow(page), "curl"))

    reader.run_cell(f"import pandas; frame = pandas.DataFrame({read_records(page)})")
    expected = compute(reader, "(lgb.predict_proba(frame) + xgb.predict_proba(frame)) / 2")
    np.testing.assert_allclose(served, expected, atol=1e-5)


@pytest.mark.slow
def test_tables(reader: Reader) -> None:
    page = Page("docs/recipes/tables.md")
    install(reader, page)
    outputs = reader.follow(page)

    reader.run_cell(f"import pandas; rows = engineer(pandas.DataFrame({read_records(page)}, dtype=float))")
    (expected,) = compute(reader, "np.exp(0.4 * trees.predict(rows) + 0.6 * linear.predict(rows))")
    (served,) = read_predictions(find_output(outputs, '"bp": null'))
    assert served == {"estimate": pytest.approx(expected), "risk": "high" if expected > 200 else "low"}
    assert "age" in json.loads(find_output(outputs, '"old"'))["error"]


@pytest.mark.hub
def test_photos(reader: Reader) -> None:
    page = Page("docs/recipes/photos.md")
    install(reader, page)
    outputs = reader.follow(page)

    reader.run_cell("import torch; views = torch.from_numpy(make_views(photos[0]))")
    expected = compute(reader, "torch.cat([small(views), large(views)]).softmax(1).mean(0).topk(3).values")
    labels, scores = (json.loads(line)["data"] for line in find_output(outputs, "curl").splitlines())
    assert "2 ONNX" in find_output(outputs, "ensemblectl.save")
    assert "palace" in labels
    assert scores == pytest.approx(expected, abs=1e-4)


@pytest.mark.hub
def test_texts(reader: Reader) -> None:
    page = Page("docs/recipes/texts.md")
    install(reader, page)
    served = read_predictions(find_output(reader.follow(page), "curl"))

    assert [result["sentiment"] for result in served] == ["positive", "negative"]
    for record, result in zip(read_records(page), served, strict=True):
        bert = compute(reader, f"bert(**tokenize({record})).logits.softmax(1)[0, 1]")
        tfidf = compute(reader, f"tfidf.predict_proba(select_text({record}))[0, 1]")
        assert result["score"] == pytest.approx(0.75 * bert + 0.25 * tfidf, abs=1e-4)


@pytest.mark.slow
def test_project_and_live_function(reader: Reader) -> None:
    page = Page("docs/start/own-code.md")
    install(reader, page)
    for name in ("train.py", "infer.py"):
        (reader.folder / name).write_text(read_listing(page, f"# {name}"))
    (reader.folder / "examples").unlink()  # the guide starts in an empty folder
    reader.type(page.find("python train.py"))

    report = reader.type(page.find("ensemblectl save"), keep=r"(?s)^saved .*")
    assert "matches plain Python" in report
    assert "linear, trees: its calls of `predict` are planned" in report

    reader.type(page.find("ensemblectl up"))
    response = reader.type(page.find("curl"))
    reader.show(Page("README.md").find("curl"), response)
    (served,) = read_predictions(response)
    reader.stop()
    assert "trees: its calls of `predict` are planned" in reader.type(page.find("ensemblectl.save"))

    (record,) = read_records(page)
    assert served["estimate"] == pytest.approx(compute(reader, f"predict({record})['estimate']"))


@pytest.mark.slow
def test_web_app(reader: Reader) -> None:
    page = Page("docs/start/web-app.md")
    install(reader, page)
    (reader.folder / "train.py").write_text(read_listing(Page("docs/start/own-code.md"), "# train.py"))
    (reader.folder / "app.py").write_text(read_listing(page, "# app.py"))
    (reader.folder / "examples").unlink()  # the guide starts in an empty folder
    reader.type(page.find("python train.py"))

    report = reader.type(page.find("ensemblectl save"))
    assert "linear, trees: its calls of `predict` are planned" in report
    reader.type(page.find("ensemblectl up"))
    assert json.loads(reader.type(page.find("curl")))["estimate"] == pytest.approx(208.5, abs=1)
    assert json.loads(reader.type(page.find("curl", 1))) == {"missing": ["bp"]}


@pytest.mark.slow
def test_retraining(reader: Reader) -> None:
    page = Page("docs/lifecycle/retrain/retrain.md")
    log = reader.folder / "server.log"
    install(reader, page)
    reader.type(page.find("def train"))
    reader.type(page.find("--watch"))
    before = read_predictions(reader.type(page.find("curl")))

    reader.type(page.find("train(", 1))
    reader.server.wait_until(lambda: log.read_text().count("is serving") == 2)
    reader.type(page.find("grep"))
    after = read_predictions(reader.type(page.find("curl", 1)))
    assert after != pytest.approx(before, abs=0.1)

    reader.type(page.find("train(", 2))
    reader.server.wait_until(lambda: "not applied" in log.read_text())
    assert "restart" in reader.type(page.find("grep", 1))
    assert read_predictions(reader.run(page.find("curl").text)) == pytest.approx(after)
