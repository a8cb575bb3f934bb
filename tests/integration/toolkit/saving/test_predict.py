"""`save` takes an unchanged function, whose own results are the reference."""

from __future__ import annotations

import asyncio
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from random import Random

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.linear_model import LogisticRegression
from sklearn.neighbors import NearestNeighbors
from typer.testing import CliRunner

import ensemblectl
from ensemble_runtime.errors import EnsembleError
from ensemblectl.cli.main import app
from support.saving import (
    allow_rounding,
    make_tokenizer,
    post_record,
    predict_concurrently,
    read_spec,
    serve,
    sum_metric,
    wait_for_engines,
)
from support.testbed.processes import wait_for

ORIGINAL_CALLS = "ensemble_transform_original_calls_total"
MERGING_STOPPED = "ensemble_transform_merging_stopped"


def save(folder, members, predict, data, **options):
    options = {"verify": False, **options}
    return ensemblectl.save(folder / "saved", members, predict=predict, data=data, **options)


def assert_matches(url, predict, records):
    assert predict_concurrently(url, records) == allow_rounding(list(map(predict, records)))


def assert_planned_and_served(report, predict, records):
    assert all(text.endswith("are planned") for text in report.calls.values()), report
    with serve(report.manifest) as (url, _):
        wait_for_engines(url)
        assert_matches(url, predict, records)
        assert sum_metric(url, ORIGINAL_CALLS) == 0


def invoke(*arguments):
    result = CliRunner().invoke(app, list(map(str, arguments)))
    assert result.exit_code == 0, (result.exception, result.output)
    return result.stdout


def draw_table(count, seed):
    return pd.DataFrame(np.random.default_rng(seed).normal(size=(count, 3)).round(3), columns=["a", "b", "c"])


def fit(model):
    table = draw_table(200, 0)
    return model.fit(table, (table.a + table.b * table.c > 0).astype(int))


def make_search():
    catalog = draw_table(50, 1)
    index = NearestNeighbors().fit(catalog.to_numpy())
    ranker = fit(LogisticRegression())

    def search(record):
        _, (found,) = index.kneighbors([record["query"]], record["count"])
        candidates = catalog.iloc[found] * record["query"]
        scores = ranker.predict_proba(candidates)[:, 1]
        mode = record.get("mode")
        while mode in ("spin", "loop"):
            if mode == "loop":
                ranker.predict_proba(candidates)
        if mode == "margin":
            return ranker.decision_function(candidates).tolist()
        if mode == "settings":
            return ranker.get_params()["C"]
        return {"ids": found[np.argsort(-scores)].tolist(), "best": float(scores.max())}

    return {"ranker": ranker}, search


def draw_queries(count, largest):
    queries = draw_table(count, largest).to_numpy().tolist()
    return [{"query": query, "count": 1 + row % largest} for row, query in enumerate(queries)]


@pytest.fixture(scope="module")
def retrieval(tmp_path_factory):
    members, search = make_search()
    report = save(tmp_path_factory.mktemp("search"), members, search, draw_queries(12, 4))
    with serve(report.manifest) as (url, _):
        yield report, search, url


def test_retrieval_before_a_ranker_is_planned(retrieval):
    report, search, url = retrieval
    assert report.calls == {"ranker": "its calls of `predict_proba` are planned"}
    before = sum_metric(url, ORIGINAL_CALLS)
    assert_matches(url, search, draw_queries(100, 50))
    assert sum_metric(url, ORIGINAL_CALLS) == before


@pytest.mark.parametrize("mode", ["margin", "settings"])
def test_unseen_method_runs_on_the_model(retrieval, mode):
    _, search, url = retrieval
    assert_matches(url, search, [query | {"mode": mode} for query in draw_queries(5, 5)])


@pytest.mark.slow
def test_endless_loop_ends_with_its_request(tmp_path):
    members, search = make_search()
    queries = draw_queries(8, 4)
    report = save(tmp_path, members, search, queries, manifest={"spec": {"serving": {"timeoutMs": 5000}}})
    with serve(report.manifest) as (url, _):
        for mode in ("loop", "spin"):
            assert post_record(url, queries[0] | {"mode": mode}).status_code == 504
            assert_matches(url, search, queries)


@pytest.mark.slow
def test_blend_class_around_three_boosters(tmp_path):
    from catboost import CatBoostClassifier
    from lightgbm import LGBMClassifier
    from xgboost import XGBClassifier

    class Blend:
        def __init__(self, models):
            self.models = models

        def predict(self, record):
            frame = pd.DataFrame([record])[["a", "b", "c"]]
            risks = [float(model.predict_proba(frame)[0, 1]) for model in self.models.values()]
            return {"risk": float(np.average(risks, weights=[3, 2, 1])), "classes": len(self.models["x"].classes_)}

    models = {
        "x": fit(XGBClassifier(n_estimators=8, n_jobs=1)),
        "l": fit(LGBMClassifier(n_estimators=8, n_jobs=1, verbose=-1)),
        "c": fit(CatBoostClassifier(8, verbose=0, allow_writing_files=False)),
    }
    predict = Blend(models).predict
    report = save(tmp_path, models, predict, draw_table(16, 1), verify=True)
    assert "Python" not in report.formats.values()
    assert len(read_spec(report.manifest)["inputs"]) == 1  # so the three run side by side
    unseen = draw_table(60, 2)
    records = unseen.to_dict("records")
    assert_planned_and_served(report, predict, records)

    unseen.to_csv(tmp_path / "new.csv", index=False)
    invoke("score", report.manifest, "--data", tmp_path / "new.csv", "--out", tmp_path / "scores")
    assert pd.read_parquet(tmp_path / "scores").risk.tolist() == allow_rounding([predict(r)["risk"] for r in records])


@pytest.mark.slow
def test_detector_followed_by_folds(tmp_path):
    torch.manual_seed(0)
    detector = torch.nn.Conv2d(1, 1, 4, stride=4).eval()
    folds = [torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(16, 1)).eval() for _ in range(2)]

    def predict(record):
        photo = torch.tensor(record["photo"], dtype=torch.float32).to(next(detector.parameters()).device)
        corners = 4 * (detector(photo[None, None])[0, 0] > 0).nonzero()
        if not len(corners):
            return {"faces": 0, "fake": None}
        faces = torch.stack([photo[top : top + 4, left : left + 4] for top, left in corners])
        return {"faces": len(faces), "fake": float(np.mean([fold(faces).sigmoid().mean().item() for fold in folds]))}

    def draw(sides):
        random = np.random.default_rng(len(sides))
        return [{"photo": random.normal(size=(side, side + 4)).tolist()} for side in sides]

    report = save(
        tmp_path, {"detector": detector, "a": folds[0], "b": folds[1]}, predict, draw([12, 16, 20]), verify=True
    )
    assert set(report.formats.values()) == {"ONNX"}
    assert_planned_and_served(report, predict, draw([4, 8, 24, 31] * 8))


@pytest.mark.slow
def test_text_loop_over_two_transformers(tmp_path):
    import transformers

    torch.manual_seed(0)
    tokenizer = make_tokenizer()
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=9, initializer_range=0.3, **sizes)
    models = {name: transformers.BertForSequenceClassification(config).eval() for name in ("a", "b")}

    @torch.no_grad()
    def predict(text):
        results = []
        for sentence in text.split("."):
            tokens = tokenizer(sentence, return_tensors="pt").to(models["a"].device)
            scores = sum(model(**tokens).logits.softmax(-1)[0] for model in models.values())
            results.append({"label": models["a"].config.id2label[int(scores.argmax())], "score": scores.max().item()})
        return results

    report = save(tmp_path, models, predict, ["the essay is long", "short. the café is", "is. the essay. long long"])
    assert set(report.formats.values()) == {"ONNX"}
    texts = [" ".join(Random(size).choices(["the", "essay", "café", "long."], k=size)) for size in range(1, 30)]
    assert_planned_and_served(report, predict, texts)


@pytest.mark.parametrize("is_frame", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_batched_function_gets_the_form_of_data(tmp_path, is_frame):
    model = fit(LogisticRegression())

    def predict(batch):
        assert isinstance(batch, pd.DataFrame if is_frame else list)
        return [{"risk": float(risk)} for risk in model.predict_proba(pd.DataFrame(batch))[:, 1]]

    form = pd.DataFrame if is_frame else list
    report = save(tmp_path, {"m": model}, predict, form(draw_table(10, 1).to_dict("records")), batched=True)
    assert_planned_and_served(report, lambda record: predict(form([record]))[0], draw_table(60, 2).to_dict("records"))


def test_function_without_members_is_served(tmp_path):
    def predict(record):
        return {"root": math.sqrt(record["x"])} if record["x"] < 50 else ["large", record]

    report = save(tmp_path, {}, predict, [{"x": 1.0}, {"x": 2.0}])
    assert report.formats == {"predict": "Python"}
    with serve(report.manifest) as (url, _):
        assert_matches(url, predict, [{"x": float(x), "id": x} for x in range(60)])
        assert post_record(url, {"x": -1}).status_code == 400
        assert sum_metric(url, ORIGINAL_CALLS) == 0


@pytest.mark.slow
def test_guard_isolates_the_records_of_a_whole_batched_function(tmp_path):
    def predict(batch):
        offset = max(record.get("offset", 0) for record in batch)  # no record of the sample has this key
        return [{"y": record["x"] + offset} for record in batch]

    report = save(tmp_path, {}, predict, [{"x": 1.0}, {"x": 2.0}], batched=True)
    records = [{"x": 0.5, "offset": 1000 if row % 8 == 7 else 0} for row in range(64)]
    with serve(report.manifest) as (url, _):
        wait_for(lambda: predict_concurrently(url, records) and sum_metric(url, MERGING_STOPPED), "the guard")
        assert predict_concurrently(url, records) == [predict([record])[0] for record in records]


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["gradients", "weights"])
def test_function_that_no_member_fits_runs_as_it_is(tmp_path, reason):
    torch.manual_seed(0)
    network = torch.nn.Sequential(torch.nn.Linear(1, 2), torch.nn.Tanh()).eval()
    checkpoints = [{name: weight * scale for name, weight in network.state_dict().items()} for scale in (1, 2)]

    def take_gradient(record):
        x = torch.tensor([[record["x"]]], requires_grad=True)
        network(x).sum().backward()
        return x.grad.item()

    def load_folds(record):
        scores = []
        for checkpoint in checkpoints:
            network.load_state_dict(checkpoint)
            scores.append(network(torch.tensor([[record["x"]]])).sum().item())
        return scores

    predict = take_gradient if reason == "gradients" else load_folds
    report = save(tmp_path, {"m": network}, predict, [{"x": 0.5}, {"x": 1.5}])
    assert reason in report.calls["predict"]
    assert torch.equal(network[0].weight, checkpoints[0]["0.weight"])
    assert network[0].weight.grad is None
    with serve(report.manifest) as (url, _):
        assert_matches(url, predict, [{"x": x / 10} for x in range(20)])


@pytest.mark.slow
def test_class_with_a_lock_and_a_thread_pool_is_planned(tmp_path):
    class Service:
        def __init__(self, model):
            self.model = model
            self.lock = threading.Lock()
            self.pool = ThreadPoolExecutor(2)

        def predict(self, record):
            with self.lock:
                return self.pool.submit(self.model.predict_proba, pd.DataFrame([record])).result()[0].tolist()

    service = Service(fit(LogisticRegression()))
    report = save(tmp_path, {"m": service.model}, service.predict, draw_table(6, 1))
    assert_planned_and_served(report, service.predict, draw_table(30, 2).to_dict("records"))


def test_state_across_a_call_belongs_to_its_record(tmp_path):
    model = fit(LogisticRegression())
    kept = {}

    def predict(record):
        kept["a"] = record["a"]
        return float(model.predict_proba(pd.DataFrame([record]))[0, 1]) * kept["a"]

    report = save(tmp_path, {"m": model}, predict, draw_table(6, 1))
    assert_planned_and_served(report, predict, draw_table(60, 2).to_dict("records"))


@pytest.mark.parametrize(
    ("predict", "options", "message"),
    [
        (lambda record: record["absent"], {}, "fails on `data`"),
        (lambda frame: frame.a.rank(), {"batched": True}, "other r"),
        (len, {"rule": "Mean"}, "the whole ensemble"),
        (asyncio.sleep, {}, "async function"),
        ("predict", {}, "expected a function"),
    ],
)
def test_faulty_function_is_rejected(tmp_path, predict, options, message):
    with pytest.raises(EnsembleError, match=message):
        save(tmp_path, {}, predict, draw_table(4, 1), **options)
