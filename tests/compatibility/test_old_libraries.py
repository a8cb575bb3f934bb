"""What only Python 3.11 and its libraries do still works, as in the images of `make images PYTHON=3.11`."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import onnx
import pandas as pd
import pytest
import yaml
from onnx import TensorProto, helper, numpy_helper

from support.main_job import Workspace, read_json, run
from support.tables import init_table
from support.third_party import provide_old_runtime, provide_xgboost_2
from support.trees import make_table

pytestmark = pytest.mark.timeout(900)

HERE = Path(__file__).parent
WITH_SUPPORT = os.environ | {"PYTHONPATH": str(HERE.parent)}
IMPLICIT_EVENT_LOOP = """
import asyncio

def predict(record):
    if record["waits"]:
        asyncio.get_event_loop().run_until_complete(asyncio.sleep(0))
    return {"twice": 2 * record["x"]}
"""
WITH_XGBOOST_2 = """
import joblib, numpy, pandas, xgboost
from pathlib import Path
from support.tables import init_table
from support.trees import make_target

assert xgboost.__version__.startswith("2.0.")
table = pandas.read_csv("rows.csv").astype({"city": "category", "zone": "category"})
for classes, objective in ((0, "count:poisson"), (3, "multi:softprob")):
    rows = xgboost.DMatrix(table, make_target(table, classes), enable_categorical=True)
    booster = xgboost.train({"objective": objective, "num_class": classes, "nthread": 1}, rows, 5)
    expected = booster.predict(rows).reshape(len(table), -1)
    numpy.save(f"{classes}.npy", expected)
    booster.save_model(f"{classes}.json")
    booster.save_model(f"{classes}.ubj")
    joblib.dump(booster, f"{classes}.pkl")
    for suffix in ("json", "ubj", "pkl"):
        served = init_table(f"{classes}.{suffix}", "--data", "rows.csv", "--allow-pickle")
        served.has_engines = suffix == "ubj"
        numpy.testing.assert_allclose(served.predict_members(Path("rows.csv"))[0], expected, atol=1e-5)
"""


@pytest.fixture
def workspace(tmp_path: Path) -> Workspace:
    return Workspace(provide_old_runtime() / "ensemblectl", tmp_path)


def test_categories_that_xgboost_3_2_has_cut_are_restored(tmp_path: Path) -> None:
    run(provide_old_runtime() / "python", HERE / "check_cut_categories.py", cwd=tmp_path, env=WITH_SUPPORT)


@pytest.mark.slow
def test_files_of_xgboost_2_are_served_by_it_and_by_the_current_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    table = make_table()
    table.loc[::11, ["city", "zone"]] = np.nan
    table["city"] = table["city"].cat.rename_categories([" Athens", " Baku", " Bern", " Oslo"])
    rows = Path("rows.csv")
    table.to_csv(rows, index=False)

    run(provide_xgboost_2() / "python", "-c", WITH_XGBOOST_2, env=WITH_SUPPORT)

    for file in map(Path, ("0.json", "0.ubj", "3.json", "3.ubj")):
        served = init_table(file, "--data", rows)
        served.has_engines = file.suffix == ".ubj"
        np.testing.assert_allclose(served.predict_members(rows)[0], np.load(f"{file.stem}.npy"), atol=1e-5)


def test_function_may_use_the_implicit_event_loop(workspace: Workspace) -> None:
    """Python 3.14 creates none."""
    (workspace.folder / "infer.py").write_text(IMPLICIT_EVENT_LOOP)
    pd.DataFrame({"x": [1, 2, 3], "waits": False}).to_json(workspace.folder / "x.jsonl", orient="records", lines=True)
    workspace.run("save", "loop", "--predict", "infer:predict", "--data", "x.jsonl")

    with workspace.serve("loop/ensemble.yaml") as url:
        response = read_json(f"{url}/v1/models/loop:predict", {"instances": [{"x": 4, "waits": True}] * 24})

    assert response["predictions"] == [{"twice": 8}] * 24


def write_bert_tokenizer(file: Path) -> None:
    """Write a graph that averages the scores of a text's tokens."""
    vocabulary = "\n".join(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "great", "bad", "film"])
    scores = np.zeros((8, 2), np.float32)
    scores[5:7] = [[0, 9], [9, 0]]
    nodes = [
        helper.make_node(
            "BertTokenizer", ["x"], ["ids", "types", "mask"], domain="ai.onnx.contrib", vocab_file=vocabulary
        ),
        helper.make_node("Gather", ["scores", "ids"], ["each"]),
        helper.make_node("ReduceMean", ["each"], ["y"], axes=[0], keepdims=1),
    ]
    texts = helper.make_tensor_value_info("x", TensorProto.STRING, ["rows"])
    output = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 2])
    graph = helper.make_graph(nodes, "reader", [texts], [output], [numpy_helper.from_array(scores, "scores")])
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid("ai.onnx.contrib", 1)]
    onnx.save(helper.make_model(graph, opset_imports=opsets, ir_version=9), file)


def test_graph_with_a_tokenizer_of_onnxruntime_extensions_is_served(workspace: Workspace) -> None:
    """That package has no wheel for Python 3.14. Its tokenizer accepts one text in each call."""
    write_bert_tokenizer(workspace.folder / "reader.onnx")
    manifest = workspace.run("init", "reader.onnx", "--name", "reader").stdout
    assert yaml.safe_load(manifest)["spec"]["outputs"][0]["shape"] == [2]
    (workspace.folder / "ensemble.yaml").write_text(manifest)

    with workspace.serve("ensemble.yaml") as url:
        response = read_json(f"{url}/v1/models/reader:predict", {"instances": ["great film", "bad", "great"]})

    np.testing.assert_allclose(response["predictions"], [[0, 9 / 4], [3, 0], [0, 3]], rtol=1e-6)
