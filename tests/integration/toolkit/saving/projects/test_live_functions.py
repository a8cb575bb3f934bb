"""A live function is pickled, unless it comes from a project and needs what no pickle holds."""

from __future__ import annotations

import io
import logging
import shutil
import sqlite3
import time
import uuid
from types import SimpleNamespace

import numpy as np
import pytest
from sklearn.linear_model import Ridge
from sklearn.preprocessing import StandardScaler

import ensemblectl
from ensemble_runtime.models.devices.placement import ON_CPU, load_pickle
from ensemblectl.saving.packing.pickling import pickle_objects
from support.projects import Project
from support.saving import predict_concurrently, read_spec, serve

pytestmark = pytest.mark.timeout(900)

RECORDS = [{"x": row + 0.5} for row in range(4)]
SERVICE = """
    import functools

    factor = 1.0

    @functools.cache
    def read_rate():
        return float(open("rate.txt").read())

    def predict(record):
        return record["x"] * read_rate() * factor
    """


def save_live(project, preparation):
    code = f"""
        import json, ensemblectl, infer
        {preparation}
        print(json.dumps(str(ensemblectl.save("../saved", {{}}, predict=infer.predict, data={RECORDS}, verify=False))))
        """
    return project.evaluate(code)


def test_function_whose_cached_getter_opens_a_file_is_saved_from_its_source(tmp_path):
    project = Project(tmp_path / "project")
    project.write({"infer.py": SERVICE, "rate.txt": "3"})
    assert "from its source" in save_live(project, "infer.read_rate()")
    shutil.rmtree(project.root)
    with serve(tmp_path / "saved/ensemble.yaml") as (url, _):
        assert predict_concurrently(url, RECORDS) == [3 * record["x"] for record in RECORDS]


@pytest.mark.slow
def test_live_function_stays_the_reference_if_an_import_gives_another(tmp_path):
    project = Project(tmp_path / "project")
    project.write({"infer.py": SERVICE, "rate.txt": "3"})
    assert "a new import gives other results" in save_live(project, "infer.factor = 2.0")
    assert "project" not in read_spec(tmp_path / "saved/ensemble.yaml")["transforms"][0]["files"]


def copy_through_pickle(function):
    return load_pickle(io.BytesIO(pickle_objects("f", {"f": function}, ()).content), ON_CPU)["f"]


def test_pickle_holds_a_database_in_memory_and_an_open_file(tmp_path):
    database = sqlite3.connect(":memory:")
    database.executescript("CREATE TABLE t (v); INSERT INTO t VALUES (7)")
    (tmp_path / "a.txt").write_text("one\ntwo\n")
    with (tmp_path / "a.txt").open() as file:
        file.readline()
        copy = copy_through_pickle(lambda: (database.execute("SELECT v FROM t").fetchone(), file.readline()))
    database.close()
    shutil.rmtree(tmp_path)
    assert copy() == ((7,), "two\n")


def test_pickle_holds_the_setup_of_own_loggers_whatever_their_stream_has_become(monkeypatch, capsys):
    own, foreign = logging.getLogger("decisions"), logging.getLogger("numpy.test")
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(logging.Formatter("own: %(message)s"))
    monkeypatch.setattr(own, "handlers", [handler])
    monkeypatch.setattr(foreign, "handlers", [logging.StreamHandler(io.StringIO())])
    content = pickle_objects("f", {"f": lambda: (own.error("one"), foreign.error("two"))}, ()).content
    own.handlers.clear()
    foreign.handlers.clear()
    load_pickle(io.BytesIO(content), ON_CPU)["f"]()
    assert (capsys.readouterr().err, foreign.handlers) == ("own: one\n", [])


def test_pickle_refers_to_the_special_modules_of_torch():
    import torch
    import torch.backends.cudnn

    settings = SimpleNamespace(classes=["a"])

    def predict():
        return settings.classes, torch.backends.cudnn.benchmark

    assert copy_through_pickle(predict)() == predict()


def test_scaler_among_the_members_and_an_id_in_the_result_are_accepted(tmp_path):
    rows = np.arange(8.0)[:, None]
    scaler = StandardScaler().fit(rows)
    model = Ridge().fit(scaler.transform(rows), rows[:, 0])

    def predict(record):
        started = time.perf_counter()
        price = float(model.predict(scaler.transform([[record["x"]]]))[0])
        return {"price": price, "id": str(uuid.uuid4()), "latency_ms": 1000 * (time.perf_counter() - started)}

    report = ensemblectl.save(tmp_path / "saved", {"scaler": scaler, "model": model}, predict=predict, data=RECORDS)
    assert (list(report.formats), report.largest_difference) == (["model"], pytest.approx(0, abs=1e-6))
    with serve(report.manifest) as (url, _):
        served = predict_concurrently(url, RECORDS)
    assert [result["price"] for result in served] == pytest.approx([predict(record)["price"] for record in RECORDS])
    assert len({result["id"] for result in served}) == len(RECORDS)
