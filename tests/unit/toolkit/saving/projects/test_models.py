"""A model is recognized by its class and weights, named after its variable, and converted within a time limit."""

from __future__ import annotations

import copy
import gc
import pickle
import time
import weakref
from contextlib import ExitStack
from functools import lru_cache
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
import torch
from sklearn.ensemble import RandomForestRegressor
from sklearn.neighbors import KNeighborsRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer

from ensemble_runtime.programs.functions.layout import ModelIdentity
from ensemble_runtime.programs.functions.predict import recognition
from ensemble_runtime.programs.functions.predict.methods import route_method
from ensemble_runtime.programs.functions.predict.recognition import WeightSets
from ensemble_runtime.programs.functions.project.fingerprints import compute_fingerprint
from ensemblectl.saving.errors import UnconvertedError
from ensemblectl.saving.formats.stored import UnsuitableError
from ensemblectl.saving.project.discovery import ModelFinder
from ensemblectl.saving.project.naming import name_models
from ensemblectl.saving.reading.definition import read_models
from ensemblectl.saving.writing import storing


def make_network(seed=0, width=2):
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(2, width), torch.nn.LeakyReLU())


def fit_forest(seed=0, **options):
    return RandomForestRegressor(3, random_state=seed, **options).fit(np.eye(4), np.arange(4))


def test_fingerprint_follows_weights_and_settings_but_not_the_process():
    for make in (make_network, fit_forest):
        fingerprints = [
            compute_fingerprint(model, "/copy") for model in (make(), pickle.loads(pickle.dumps(make())), make(1))
        ]
        assert None not in fingerprints
        assert fingerprints[0] == fingerprints[1] != fingerprints[2]

    network, moved, changed = make_network(), make_network().eval(), make_network()
    network.source, moved.source, changed.source = "/copy/a.pt", "/other/a.pt", "/copy/a.pt"
    changed[1].negative_slope = 0.5
    assert compute_fingerprint(network, "/copy") == compute_fingerprint(moved, "/other")
    assert compute_fingerprint(network, "/copy") != compute_fingerprint(changed, "/copy")


@pytest.mark.parametrize("algorithm", ["kd_tree", "ball_tree"])
def test_query_does_not_change_the_fingerprint_of_a_search_tree(algorithm):
    model, other = (KNeighborsRegressor(1, algorithm=algorithm).fit(size * np.eye(4), range(4)) for size in (1, 2))
    fingerprint = compute_fingerprint(model, "/copy")
    model.predict(np.eye(4))
    assert compute_fingerprint(model, "/copy") == fingerprint != compute_fingerprint(other, "/copy")


def test_only_an_equal_instance_is_routed_and_an_unloaded_one_is_freed(monkeypatch):
    class Model:
        def __init__(self, weight):
            self.weight = weight

        def predict(self):
            return "own"

    monkeypatch.setattr(recognition, "find_class", lambda *_: Model)
    monkeypatch.setattr(recognition, "compute_fingerprint", lambda model, *_: str(model.weight))

    def attach(name, model):
        undoing = ExitStack()
        undoing.callback(route_method(model, "predict", lambda *_, kept=model: name))
        return undoing

    early = Model(0)
    identities = {"fold": ModelIdentity(module="m", class_name="Model", fingerprint="1")}
    router = SimpleNamespace(attach=attach, is_program_calling=lambda: True)
    recognition.Recognizer(identities, {"fold": {"predict"}}, "/copy", router).attach_loaded_models()
    early.weight = 1  # as `load_state_dict` does after the import
    assert (early.predict(), Model(2).predict()) == ("fold", "own")

    reference = weakref.ref(early)
    del early
    assert Model(1).predict() == "fold"
    gc.collect()
    assert reference() is None


def test_outermost_models_are_found_and_a_reused_one_gets_no_member(tmp_path):
    forest, network, reused = fit_forest(n_jobs=2), make_network(), make_network(1)
    finder = ModelFinder(tmp_path)
    with finder.observe():
        forest.predict(np.eye(4))
        network(torch.ones(1, 2)).softmax(1)
        for seed in (2, 3):
            reused.load_state_dict(make_network(seed).state_dict())
            reused(torch.ones(1, 2))
    obstacles = {name: model.obstacle for name, model in finder.list_models("infer").items()}
    assert obstacles == {"forest": None, "network": None, "reused": "the function changes its weights or its settings"}


def test_only_weights_that_are_loaded_repeatedly_become_models(tmp_path):
    network = make_network()
    finder = ModelFinder(tmp_path)
    with finder.observe():
        for seed in (1, 2, 1, 2, 1, 3):
            network.load_state_dict(make_network(seed).state_dict())
            network(torch.ones(1, 2))
    models = finder.split_weight_sets(finder.list_models("infer"))

    assert list(models) == ["network.weights0", "network.weights1"]
    for found, seed in zip(models.values(), (2, 1), strict=True):
        assert torch.equal(found.model[0].weight, make_network(seed)[0].weight)


def test_reloaded_weights_are_hashed_once_and_a_single_other_value_is_noticed():
    folds = {name: make_network(seed, width=4096) for seed, name in enumerate("ab")}
    names = {compute_fingerprint(fold, "/copy"): name for name, fold in folds.items()}
    hashed = []

    def identify(model):
        hashed.append(names.get(compute_fingerprint(model, "/copy")))
        return hashed[-1]

    network = make_network(width=4096).eval()
    router = SimpleNamespace(create_handlers=lambda name, _: {"forward": lambda *_: name})
    sets = WeightSets(network, identify, router)
    for name in "ababba":
        network.load_state_dict(folds[name].state_dict())
        assert sets.call_model("forward", lambda: "own", (), {}) == name
    assert hashed == ["a", "b"]

    network[0].weight.data[-1, -1] += 1
    assert {sets.call_model("forward", lambda: "own", (), {}) for _ in range(100)} == {"own"}
    assert len(hashed) < 100


def double(rows):
    return 2 * rows


def test_pipeline_with_own_code_is_no_member_but_its_last_step_is(tmp_path):
    pipeline = make_pipeline(FunctionTransformer(double), fit_forest())
    finder = ModelFinder(tmp_path)
    with finder.observe():
        pipeline.predict(np.eye(4))
    assert [found.model for found in finder.list_models("infer").values()] == [pipeline[-1]]


def test_models_are_named_after_the_variables_and_keys_that_hold_them():
    models = [copy.copy(fit_forest()) for _ in range(5)]
    module = ModuleType("infer")
    module.model = models[1]  # what a loop has left
    module.FOLDS = {"heart": models[:2]}
    module.service = SimpleNamespace(_head=models[2])
    unloaded = [models[3]]
    module.load = lru_cache(2)(lambda path: unloaded.pop())
    module.load("weights/north.pkl")
    names = name_models([(model, None) for model in models], [module])
    assert names == ["FOLDS.heart.0", "FOLDS.heart.1", "head", "load.north", "RandomForestRegressor"]


def test_architecture_that_fails_or_is_slow_is_tried_once(monkeypatch):
    monkeypatch.setattr(storing, "MODEL_CPU_SECONDS", 0.02)
    widths = {"slow0": 1, "slow1": 1, "bad0": 2, "bad1": 2}
    models = read_models({name: make_network(width=width) for name, width in widths.items()})
    tried = []

    def store(index):
        tried.append(models[index].name)
        if index == 0:
            time.sleep(60)
        raise UnsuitableError("it branches")

    with pytest.raises(UnconvertedError) as raised:
        storing.convert_models(models, store)
    assert tried == ["slow0", "bad0"]
    assert raised.value.causes.keys() == widths.keys()
    assert "stopped after" in raised.value.causes["slow1"]


def test_fold_that_fails_leaves_the_others_converted():
    models = read_models({f"fold{seed}": make_network(seed) for seed in range(3)})

    def store(index):
        if index == 1:
            raise UnsuitableError("its outputs differ")
        return "stored"

    with pytest.raises(UnconvertedError) as raised:
        storing.convert_models(models, store)
    assert raised.value.causes == {"fold1": "its outputs differ"}


class Wrapper(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.folds = torch.nn.ModuleList([make_network(0), make_network(1)])
        self.head = torch.nn.Linear(2, 1)
        self.unused = make_network(2)

    def forward(self, rows):
        return self.head(sum(fold(rows) for fold in self.folds))


def test_inner_models_are_the_networks_that_have_run_within_a_model(tmp_path):
    wrapper = Wrapper()
    finder = ModelFinder(tmp_path)
    with finder.observe():
        wrapper(torch.ones(1, 2))
    (outer,) = finder.list_models("infer").values()

    inner = finder.list_inner_models("wrapper", outer)
    assert {name: found.obstacle for name, found in inner.items()} == {"wrapper.folds.0": None, "wrapper.folds.1": None}
    assert not any(map(finder.has_inner_models, inner.values()))
