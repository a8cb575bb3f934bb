"""Concurrent clients get the results of plain Python from functions that change their models or keep state."""

import math
import re
import time
from random import Random
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import ensemblectl
from support.saving import allow_rounding, predict_concurrently, serve, sum_metric, wait_for_engines
from support.seeds import read_seed
from support.selection import ROOT

BATCHES = "ensemble_inference_exec_count_total"
CALLS = "ensemble_model_calls_total"
DEMOTED = "ensemble_cell_engine_demoted"
WIDTH = 4
SCRATCH = {}


def spin():
    """Make an own method slower than its export on any machine."""
    deadline = time.process_time() + 0.003
    while time.process_time() < deadline:
        pass


class Network(nn.Module):
    def __init__(self, config):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(0.5))
        self.config = config
        self.is_negated = False

    def forward(self, x):
        spin()
        scores = self.config.gain * self.layers(x)
        return -scores if self.is_negated else scores


class Pooling(nn.Linear):
    def forward(self, x):
        self.attention = super().forward(x).softmax(1)
        return self.attention * x


class Rescaling(nn.Linear):
    def forward(self, x):
        return super().forward(x / 255 if x.max() > 10 else x)


class Interpreter:
    """Runs the steps that a record lists. It first resets each setting, so no result depends on earlier records."""

    def __init__(self):
        torch.manual_seed(0)
        self.config = SimpleNamespace(gain=1.0)
        self.models = {
            "plain": Network(self.config).eval(),
            "reloaded": Network(self.config).eval(),
            "pooling": Pooling(WIDTH, WIDTH).eval(),
            "rescaling": Rescaling(WIDTH, WIDTH).eval(),
        }
        weights = self.models["reloaded"].state_dict()
        self.checkpoints = [{name: scale * weight for name, weight in weights.items()} for scale in (1, 2)]
        self.loaded = 0

    def load(self, checkpoint):
        if checkpoint != self.loaded:
            self.models["reloaded"].load_state_dict(self.checkpoints[checkpoint])
            self.loaded = checkpoint

    @torch.no_grad()
    def predict(self, record):
        self.models["plain"].eval().is_negated = False
        self.config.gain = 1.0
        self.load(0)
        torch.manual_seed(0)
        self.kept = SCRATCH["kept"] = x = torch.tensor([record["x"]], dtype=torch.float32)
        for step in record["steps"].split():
            x = self.models[step](x) if step in self.models else self.run_step(step, x)
        return x[0].tolist()

    def run_step(self, step, x):
        plain = self.models["plain"]
        match step:
            case "train":
                plain.train(not plain.training)
            case "negate":
                plain.is_negated = not plain.is_negated
            case "gain":
                self.config.gain = 1.5 - self.config.gain
            case "reload":
                self.load(1 - self.loaded)
            case "keep":
                self.kept = x
            case "stash":
                SCRATCH["kept"] = x
            case "recall":
                return x + self.kept - SCRATCH["kept"] / 2
            case "attend":
                return self.models["pooling"](x) + self.models["pooling"].attention
            case "brighten":
                return self.models["rescaling"](x + 200)
        return x


STEPS = ["train", "negate", "gain", "reload", "keep", "stash", "recall", "attend", "brighten"]


def draw_records(generator, count, steps):
    records = []
    for _ in range(count):
        x = [round(generator.uniform(-1, 1), 3) for _ in range(WIDTH)]
        records.append({"x": x, "steps": " ".join(generator.choices(steps, k=generator.randint(4, 12)))})
    return records


@pytest.mark.parametrize(
    "objective",
    [pytest.param({}, id="in place"), pytest.param({"p99Ms": 5000}, id="cells", marks=pytest.mark.slow)],
)
def test_random_stateful_functions_equal_plain_python(tmp_path, objective):
    interpreter = Interpreter()
    calls = list(interpreter.models)
    sample = draw_records(Random(0), 8, calls)
    options = {"data": sample, "verify": False, "manifest": {"spec": {"objective": objective}}}
    report = ensemblectl.save(tmp_path / "saved", interpreter.models, predict=interpreter.predict, **options)
    assert report.formats["plain"] == "ONNX"
    assert "state" in report.calls["pooling"]

    records = draw_records(Random(read_seed() or 0), 200, 2 * calls + STEPS)
    with serve(report.manifest) as (url, _):
        wait_for_engines(url)
        served = predict_concurrently(url, records)
        assert sum_metric(url, BATCHES) > 50
        assert sum_metric(url, DEMOTED) == 0
        assert sum_metric(url, CALLS, member="plain", path="cell" if objective else "engine") > 50
        assert sum_metric(url, CALLS, member="plain", path="own_method", reason="model_changed") > 0
        assert sum_metric(url, CALLS, member="plain") == sum(record["steps"].count("plain") for record in records)
    assert re.search(r"plain.*: \d+% of the calls were accelerated", report.manifest.with_suffix(".log").read_text())
    assert served == allow_rounding(list(map(interpreter.predict, records)))


def test_values_beyond_a_domain_run_on_the_original_model(tmp_path):
    torch.manual_seed(0)
    network = nn.Sequential(nn.Conv1d(1, 2, 1), nn.ReLU(), nn.MaxPool1d(WIDTH), nn.Flatten()).eval()

    def to_signal(record):
        return torch.tensor([[[math.nan if value is None else value for value in record["x"]]]])

    def is_usable(outputs, record):
        return not math.isnan(outputs["m"].sum())

    data = [{"x": record["x"]} for record in draw_records(Random(0), 4, STEPS)]
    report = ensemblectl.save(tmp_path / "saved", {"m": (network, to_signal)}, is_usable, data=data, verify=False)
    assert report.formats == {"m": "ONNX"}

    gaps = [{"x": [None if column == gap else 0.5 for column in range(WIDTH)]} for gap in range(WIDTH)]
    with serve(report.manifest) as (url, _):
        assert predict_concurrently(url, data + gaps) == [True] * len(data) + [False] * len(gaps)
        assert sum_metric(url, "ensemble_transform_original_calls_total") == len(gaps)


class Rounding(nn.Embedding):
    """Its own method differs from its export as another device's rounding would, which is a lot for an output of 0."""

    def forward(self, indices):
        return super().forward(indices) + (0 if torch.jit.is_tracing() else 1e-7)


def test_each_worker_samples_a_cell_on_the_stored_scale_and_keeps_a_negative_index(tmp_path):
    table = Rounding.from_pretrained(torch.arange(5.0)[:, None]).eval()

    def predict(record):
        try:
            return table(torch.tensor([record["id"]])).item()
        except IndexError:
            return -1.0

    spec = {"objective": {"goal": "Latency", "rate": 1}, "serving": {"transformWorkers": 2}}
    spec["members"] = [{"name": "m", "batchSizes": [1]}]
    data = [{"id": index} for index in range(1, 5)]
    options = {"data": data, "verify": False, "manifest": {"spec": spec}}
    report = ensemblectl.save(tmp_path / "saved", {"m": table}, predict=predict, **options)

    with serve(report.manifest) as (url, _):
        assert predict_concurrently(url, [{"id": 0}] * 40) == allow_rounding([0.0] * 40)
        items = [sum_metric(url, "ensemble_transform_items_total", worker=f"transform-{worker}") for worker in (1, 2)]
        assert sum_metric(url, CALLS, reason="sample") == sum(count > 0 for count in items)
        assert sum_metric(url, DEMOTED) == 0

        assert predict_concurrently(url, [{"id": -1}, {"id": 5}]) == [-1, -1]
        assert sum_metric(url, CALLS, reason="domain") == 2


class Clipping(nn.Linear):
    def forward(self, x):
        spin()
        scores = super().forward(x)
        is_outlier = abs(x.numpy(force=True)).max() > 1e6 if type(x) is torch.Tensor else False
        return scores.clamp(-1, 1) if is_outlier else scores


def test_engine_that_differs_on_live_calls_is_switched_off(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(ROOT)
    from benchmarks.harness.engine_calls import require_engine_calls

    torch.manual_seed(0)
    model = Clipping(1, 1).eval()

    @torch.no_grad()
    def predict(record):
        return model(torch.tensor([[record["x"]]], dtype=torch.float32)).item()

    data = [{"x": 0.5}, {"x": 1.5}, {"x": 2.5}]
    report = ensemblectl.save(tmp_path / "saved", {"m": model}, predict=predict, data=data, verify=False)
    assert report.formats == {"m": "ONNX"}  # the export lacks the branch, which no record of the sample takes

    records = [{"x": 1e7 + row} for row in range(20)]
    with serve(report.manifest) as (url, _):
        wait_for_engines(url)
        assert predict_concurrently(url, records) == allow_rounding(list(map(predict, records)))
        assert sum_metric(url, DEMOTED) > 0
        assert sum_metric(url, CALLS, reason="switched_off") > 0
        with pytest.raises(RuntimeError, match="has served no call"):
            require_engine_calls(url, report.manifest)
    assert "own method" in report.manifest.with_suffix(".log").read_text()
