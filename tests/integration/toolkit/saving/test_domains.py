"""On any input, a call that is offered to an engine has the library's result, or raises the library's exception."""

from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from catboost import CatBoostRegressor
from lightgbm import LGBMRegressor
from scipy.sparse import csr_matrix
from sklearn.base import clone
from sklearn.compose import make_column_transformer
from sklearn.ensemble import (
    AdaBoostRegressor,
    BaggingRegressor,
    GradientBoostingRegressor,
    HistGradientBoostingRegressor,
    RandomForestRegressor,
    VotingRegressor,
)
from sklearn.impute import SimpleImputer
from sklearn.linear_model import Ridge
from sklearn.neural_network import MLPRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from sklearn.svm import SVR
from torch import nn
from xgboost import XGBRegressor

from ensemble_runtime.config import Member, TensorSpec
from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.models.engines.pipelines.direct import compile_methods
from ensemble_runtime.models.engines.registry import ENGINES
from ensemble_runtime.models.engines.tuning_cache import REFERENCE
from ensemble_runtime.models.members.loader import load_bare_reference
from ensemble_runtime.programs.functions.predict.router import RecordCalls
from ensemble_runtime.programs.transforms.worker_interface import Members
from support.library_warnings import IGNORE_LIBRARY_WARNINGS
from support.routed_calls import OneEngine, SavedCalls, assert_same_outcome, build_engines, find_outcome
from support.seeds import read_seed

pytestmark = IGNORE_LIBRARY_WARNINGS

WIDTH = 4
COLORS = ["blue", "green", "red"]
ODD_NUMBERS = [np.nan, np.nan, np.inf, -np.inf, 1e39, -1e39, 3e38, 1e300, 1e20, 2.0**53, 5e-324, 0.0, -0.0]
ODD_INDICES = [-1, -5, -6, -(2**40), 5, 6, 12, 2**31, 2**40]
ODD_COLORS = ["purple", "", "Red", None]
CALLS = 60
UNTESTED_ENGINES = {
    "onnx.cpu.attention",  # it needs a transformer, and runs in the same ONNX Runtime as the reference
    "onnx.cpu.onnxruntime-int8",  # these two are not meant to equal the library
    "onnx.cpu.openvino-int8",
}


@dataclass(frozen=True)
class Draw:
    """The values of one call, from which each model takes its own kind of argument."""

    numbers: np.ndarray
    indices: np.ndarray
    colors: list

    def to_array(self):
        return self.numbers.copy()

    def to_sparse(self):
        return csr_matrix(np.where(np.abs(self.numbers) < 0.5, 0, self.numbers))

    def to_objects(self):
        return pd.DataFrame(self.numbers).add_prefix("x").assign(color=pd.Series(self.colors, dtype=object))

    def to_categories(self):
        return self.to_objects().astype({"color": "category"})

    def to_fixed_categories(self):
        categories = sorted({*COLORS, *self.colors} - {None})
        return self.to_objects().astype({"color": pd.CategoricalDtype(categories)})

    def to_signal(self):
        return torch.tensor(self.numbers[:, np.newaxis]).float()

    def to_indices(self):
        return torch.tensor(self.indices)


def draw_usual(random, rows):
    colors = random.choice(COLORS, rows).tolist()
    return Draw(random.normal(size=(rows, WIDTH)), random.integers(0, 5, (rows, 2)), colors)


def draw_odd(random):
    """Return usual values with some odd ones, a flat row, or no rows."""
    draw = draw_usual(random, random.choice([0, 1, 1, 1, 1, 3, 3, 3]))
    for row in range(len(draw.colors)):
        if random.random() < 0.5:
            draw.numbers[row, random.integers(WIDTH)] = random.choice(ODD_NUMBERS)
        elif random.random() < 0.3:
            draw.numbers[row] = random.choice([0.0, 1.0])
        if random.random() < 0.4:
            draw.indices[row, random.integers(2)] = random.choice(ODD_INDICES)
        if random.random() < 0.3:
            draw.colors[row] = ODD_COLORS[random.integers(len(ODD_COLORS))]
    return draw


class Signal(nn.Module):
    def __init__(self, *, standardizes=False):
        super().__init__()
        self.standardizes = standardizes
        self.layers = nn.Sequential(nn.Conv1d(1, 4, 3, padding=1), nn.ReLU(), nn.MaxPool1d(2), nn.Flatten())
        self.head = nn.Linear(2 * WIDTH, 1)

    def forward(self, x):
        if self.standardizes:
            x = x - x.mean(2, keepdim=True)
            x = x / x.pow(2).mean(2, keepdim=True).sqrt()
        return self.head(self.layers(x))


class Fields(nn.Module):
    """Its two fields have 5 and 7 values, and share one table."""

    def __init__(self):
        super().__init__()
        self.register_buffer("offsets", torch.tensor([0, 5]))
        self.table = nn.Embedding(12, 3)
        self.head = nn.Linear(11, 1)

    def forward(self, indices):
        classes = nn.functional.one_hot(indices[:, 0], 5).float()
        return self.head(torch.cat([self.table(indices + self.offsets).flatten(1), classes], dim=1))


def make_models():
    """Return each untrained model, with the method of `Draw` that makes its argument."""
    torch.manual_seed(0)
    forest = {"n_estimators": 12, "max_depth": 4, "random_state": 0}
    encoder = make_column_transformer((OneHotEncoder(), ["color"]), remainder=SimpleImputer())
    vote = VotingRegressor([("forest", RandomForestRegressor(**forest)), ("ridge", Ridge())])
    estimators = {
        "forest": (RandomForestRegressor(**forest), Draw.to_array),
        "monotonic": (RandomForestRegressor(monotonic_cst=[1, 0, 0, 0], **forest), Draw.to_array),
        "sparse-forest": (RandomForestRegressor(**forest), Draw.to_sparse),
        "boosting": (GradientBoostingRegressor(**forest), Draw.to_array),
        "histograms": (HistGradientBoostingRegressor(max_iter=12), Draw.to_categories),
        "adaboost": (AdaBoostRegressor(n_estimators=12, random_state=0), Draw.to_array),
        "bagging": (BaggingRegressor(n_estimators=12, max_features=3, random_state=0), Draw.to_array),
        "svm": (make_pipeline(StandardScaler(), SVR()), Draw.to_array),
        "perceptron": (MLPRegressor(hidden_layer_sizes=4, max_iter=5, random_state=0), Draw.to_array),
        "vote": (make_pipeline(StandardScaler(), vote), Draw.to_array),
        "encoded": (make_pipeline(encoder, RandomForestRegressor(**forest)), Draw.to_objects),
        "xgboost": (XGBRegressor(enable_categorical=True, n_jobs=1, **forest), Draw.to_categories),
        "xgboost-fixed": (XGBRegressor(enable_categorical=True, n_jobs=1, **forest), Draw.to_fixed_categories),
        "lightgbm": (LGBMRegressor(verbose=-1, n_jobs=1, **forest), Draw.to_categories),
        "catboost": (CatBoostRegressor(verbose=0, allow_writing_files=False, thread_count=1, **forest), Draw.to_array),
    }
    networks = {
        "signal": (Signal().eval(), Draw.to_signal),
        "standardized": (Signal(standardizes=True).eval(), Draw.to_signal),
        "fields": (Fields().eval(), Draw.to_indices),
        "tokens": (nn.Sequential(nn.Embedding(6, 3), nn.Flatten(), nn.Linear(6, 1)).eval(), Draw.to_indices),
    }
    return estimators | networks


MODELS = make_models()
WITH_ORIGINALS = ("sparse-forest", "xgboost", "xgboost-fixed", "signal", "standardized", "fields", "tokens")


def fit(estimator, make_argument):
    training = draw_usual(np.random.default_rng(0), 300)
    targets = training.numbers.sum(axis=1) + 2 * np.array(list(map(COLORS.index, training.colors)))
    return estimator.fit(make_argument(training), targets)


@torch.no_grad()
def call_model(model, argument):
    return model(argument).numpy() if isinstance(model, nn.Module) else model.predict(argument)


class RowRecorder(Members):
    """Keeps the rows of each call, whatever their values, and leaves the call to the own method."""

    runs_side_by_side = False

    def __init__(self):
        self.calls = []

    def predict(self, call):
        self.calls.append({name: values.copy() for name, values in call.rows.items()})
        return {}


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    members = {name: model for name, (model, _) in MODELS.items()}
    makers = {name: make_argument for name, (_, make_argument) in MODELS.items()}
    for name, model in members.items():
        if not isinstance(model, nn.Module):
            fit(model, makers[name])

    def predict(record):
        draw = draw_usual(np.random.default_rng(record["seed"]), 1 + record["seed"] % 3)
        return [float(call_model(members[name], makers[name](draw)).sum()) for name in members]

    return SavedCalls(tmp_path_factory.mktemp("domains"), members, predict, [{"seed": seed} for seed in range(6)])


def load_torch_file(folder, name, file_format):
    """Return a torch file of a manifest, whose reference model is the library."""
    model, make_argument = MODELS[name]
    example = make_argument(draw_usual(np.random.default_rng(0), 2))
    path = folder / f"{name}.pt2"
    if file_format == "TorchScript":
        torch.jit.trace(model, example).save(path)
    else:
        torch.export.save(torch.export.export(model, (example,), dynamic_shapes=[{0: torch.export.Dim.DYNAMIC}]), path)
    member = Member.model_validate({"name": name, "model": {"uri": path.as_uri(), "format": file_format}})
    datatype = "FP32" if example.is_floating_point() else "INT64"
    inputs = (TensorSpec(name="x", datatype=datatype, shape=example.shape[1:]),)
    outputs = (TensorSpec(name="y", datatype="FP32", shape=(1,)),)
    return load_bare_reference(member, (path, None), inputs, outputs)


@pytest.fixture(scope="module")
def scripted(tmp_path_factory):
    return build_engines(load_torch_file(tmp_path_factory.mktemp("scripted"), "signal", "TorchScript"))


def draw_calls():
    random = np.random.default_rng(read_seed() or 0)
    return [draw_usual(random, 2), *(draw_odd(random) for _ in range(CALLS))]


@pytest.mark.parametrize("name", MODELS)
def test_calls_of_a_saved_function_have_the_outcome_of_the_own_method(saved, name):
    model, make_argument = MODELS[name]
    calls = [(draw, make_argument(draw)) for draw in draw_calls()]
    expected = [find_outcome(call_model, model, argument) for _, argument in calls]
    target = saved.targets[name]
    for engine, built in {REFERENCE: target.model, **saved.engines[name]}.items():
        members = OneEngine(saved.domains, target, built)
        with saved.router.install(), saved.router.activate(RecordCalls(members)):
            for (draw, argument), outcome in zip(calls, expected, strict=True):
                assert_same_outcome(find_outcome(call_model, model, argument), outcome, (engine, draw))
        assert members.outcomes[members.served] > 0, (engine, members.outcomes)
        assert members.outcomes[CallOutcome.DOMAIN] > 0, (engine, members.outcomes)


@pytest.mark.parametrize("file_format", ["TorchScript", pytest.param("TorchExport", marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", ["signal", "standardized", "tokens"])
def test_engines_of_a_torch_file_have_the_outcome_of_torch(tmp_path, name, file_format):
    target = load_torch_file(tmp_path, name, file_format)
    engines = build_engines(target)
    assert "torch.cpu.onnxruntime" in engines

    def predict(model, draw):
        return model.predict([MODELS[name][1](draw).numpy()])[0]

    for draw in filter(lambda draw: draw.colors, draw_calls()):
        expected = find_outcome(predict, target.model, draw)
        for engine, model in engines.items():
            assert_same_outcome(find_outcome(predict, model, draw), expected, (engine, draw))


@pytest.mark.parametrize("name", MODELS)
def test_engines_of_any_file_have_the_outcome_of_its_reference_model(saved, name):
    """A member from a model file has no own method, so its engines must keep to their domains themselves."""
    model, make_argument = MODELS[name]
    target = saved.targets[name]
    recorder = RowRecorder()
    with saved.router.install(), saved.router.activate(RecordCalls(recorder)):
        for draw in draw_calls():
            find_outcome(call_model, model, make_argument(draw))
    assert len(recorder.calls) > CALLS / 2

    def predict(built, rows):
        return built.predict([rows[spec.name].astype(spec.numpy) for spec in target.inputs])[0]

    for rows in recorder.calls:
        expected = find_outcome(predict, target.model, rows)
        for engine, built in saved.engines[name].items():
            assert_same_outcome(find_outcome(predict, built, rows), expected, (engine, rows))


@pytest.mark.parametrize("name", [name for name in MODELS if name not in WITH_ORIGINALS])
def test_file_that_needs_no_original_has_the_outcome_of_the_own_method(saved, name):
    """Except within `predict`, such a member also gets the calls beyond its domain."""
    model, make_argument = MODELS[name]
    target = saved.targets[name]
    members = OneEngine({name: SimpleNamespace(contains=lambda *_: True)}, target, target.model)
    for draw in draw_calls():
        expected = find_outcome(call_model, model, make_argument(draw))
        with saved.router.install(), saved.router.activate(RecordCalls(members)):
            assert_same_outcome(find_outcome(call_model, model, make_argument(draw)), expected, draw)
    assert members.outcomes[members.served] > 0


@pytest.mark.parametrize(
    "name", ["sparse-forest", "monotonic", "adaboost", "bagging", "svm", "perceptron", "vote", "encoded"]
)
def test_steps_of_an_estimator_without_a_member_raise_or_have_its_result(name):
    """A worker runs the own method whenever the steps raise."""
    estimator, make_argument = MODELS[name]
    estimator = fit(clone(estimator), make_argument)
    methods, _ = compile_methods(estimator, compiles_trees=True)
    served = 0
    for draw in filter(lambda draw: draw.colors, draw_calls()):
        actual = find_outcome(methods["predict"], make_argument(draw))
        if not isinstance(actual, type):
            assert_same_outcome(actual, find_outcome(estimator.predict, make_argument(draw)), draw)
            served += 1
    assert served > 0


def test_every_cpu_engine_is_tested(saved, scripted):
    tested = {engine for engines in (*saved.engines.values(), scripted) for engine in engines}
    installed = {name for name in ENGINES.list_names() if name.split(".")[1] in ("cpu", "pipeline", "fusion")}
    assert installed - tested <= UNTESTED_ENGINES


def test_indices_beyond_a_table_never_reach_a_gpu(saved):
    """There, a lookup would return zeros."""
    (member,) = [member for member in saved.layout.members if member.name == "fields"]
    assert list(member.index_ranges.values()) == [((0, 4), (-5, 6))]
