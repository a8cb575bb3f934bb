"""A member computes a call only while its model is the one that it was built from."""

import copy
import pickle
from operator import setitem
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest

import ensemblectl
from ensemble_runtime.programs.functions.predict import methods
from ensemble_runtime.programs.functions.predict import state as state_module
from ensemble_runtime.programs.functions.predict.methods import is_routed, route_method
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemble_runtime.programs.functions.predict.weights import MAX_COMPARED_BYTES
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.transforms.worker_interface import Members, Place, RunContext
from ensemblectl.util.manifests.files import read_manifest
from support.seeds import read_seed

SETTINGS = {"shift": 0.0}


class Scorer:
    """Its output depends on an attribute, an object that it shares, a list, an array, a class and a global."""

    power = 1

    def __init__(self, config):
        self.scale = 1.0
        self.config = config
        self.offsets = [0.0]
        self.weights = np.ones(2)

    def predict(self, rows):
        scores = self.scale * self.config.gain * (rows @ self.weights) ** self.power
        return scores + sum(self.offsets) + SETTINGS["shift"]


def make_function():
    config = SimpleNamespace(gain=1.0)
    scorer = Scorer(config)

    def predict(record):
        value = record["value"]
        match record["change"]:
            case "attribute":
                scorer.scale = value
            case "config":
                config.gain = value
            case "list":
                scorer.offsets[:] = [0.0] * int(value) + [value - 1] * (value != 1)
            case "array":
                scorer.weights[1] = value
            case "class":
                type(scorer).power = int(value)
            case "global":
                SETTINGS["shift"] = value - 1
        return float(scorer.predict(np.array([[record["x"], 2.0]]))[0])

    return scorer, predict


class FrozenMember(Members):
    """Computes every call that reaches it as the model did when it was saved, as an engine does."""

    def __init__(self, output, place):
        self.calls = 0
        self.offers = 0
        self._output = output
        self._place = place

    def choose_place(self, member, size):
        self.offers += 1
        return self._place

    def predict(self, call):
        self.calls += 1
        (rows,) = call.rows.values()
        return {self._output: rows.sum(axis=1)}


@pytest.fixture(scope="module")
def load_function(tmp_path_factory):
    folder = tmp_path_factory.mktemp("router")
    scorer, predict = make_function()
    data = [{"x": x, "change": "none", "value": 1.0} for x in (0.5, 1.5, 2.5)]
    report = ensemblectl.save(folder / "saved", {"m": scorer}, predict=predict, data=data, verify=False)
    spec = read_manifest(report.manifest).ensemble.spec
    return lambda: load_chain(spec, fetch_transform_files(spec, folder / "cache")).transforms[0]


@pytest.mark.parametrize("place", [Place.MEMBER, Place.BOTH])
@pytest.mark.parametrize("change", ["attribute", "config", "list", "array", "class", "global"])
def test_changed_model_runs_its_own_method_until_it_is_changed_back(load_function, change, place, monkeypatch):
    monkeypatch.setitem(SETTINGS, "shift", 0.0)
    monkeypatch.setattr(Scorer, "power", 1)
    transform = load_function()
    member = FrozenMember(f"{transform.context.parts.outputs[0].name}@m", place)
    _, predict = make_function()
    generator = Random(read_seed() or 0)

    for _ in range(30):
        record = {"x": generator.uniform(1, 2), "change": change, "value": generator.choice([1.0, 2.0])}
        calls = member.calls
        ((result,),) = transform.run_requests([[transform.reader.read(record)]], RunContext(frozenset(), member))
        assert result.tensors["prediction"] == pytest.approx(predict(record))
        assert member.calls - calls == (record["value"] == 1)


def run_record(transform, member):
    record = transform.reader.read({"x": 1.0, "change": "none", "value": 1.0})
    ((result,),) = transform.run_requests([[record]], RunContext(frozenset(), member))
    return result.tensors["prediction"]


def test_slower_member_is_offered_no_call_for_a_second(load_function, monkeypatch):
    clock = SimpleNamespace(now=100.0)
    monkeypatch.setattr(methods, "monotonic", lambda: clock.now)
    transform = load_function()
    member = FrozenMember(f"{transform.context.parts.outputs[0].name}@m", Place.PLAIN_METHOD)

    assert [run_record(transform, member) for _ in range(5)] == [3.0] * 5
    assert (member.offers, member.calls) == (1, 0)
    clock.now += 1.01
    assert run_record(transform, member) == 3.0
    assert member.offers == 2


def test_route_is_never_suspended_beside_a_replaced_member(load_function, monkeypatch):
    """Several sets of weights may share one network, whose plain method would bypass the replaced one."""
    transform = load_function()
    monkeypatch.setattr(transform, "find_replaced_members", lambda _: frozenset({"other"}))
    member = FrozenMember(f"{transform.context.parts.outputs[0].name}@m", Place.PLAIN_METHOD)

    assert [run_record(transform, member) for _ in range(3)] == [3.0] * 3
    assert member.offers == 3


@pytest.mark.parametrize("is_attribute", [False, True])
def test_suspended_route_also_bypasses_a_captured_method(is_attribute):
    scorer = Scorer(SimpleNamespace(gain=1.0))
    if is_attribute:
        scorer.predict = scorer.predict
    rows = np.ones((1, 2))
    with methods.route_methods(scorer, {"predict": lambda *_: "routed"}):
        captured = scorer.predict
        methods.suspend_route(scorer, "predict", 60)
        assert scorer.predict(rows) == captured(rows) == 2
        assert is_routed(scorer)
        methods.suspend_route(scorer, "predict", 0)
        assert scorer.predict(rows) == captured(rows) == "routed"


def test_copy_and_pickle_of_a_routed_model_have_the_own_method():
    scorer = Scorer(SimpleNamespace(gain=1.0))
    rows = np.ones((1, 2))
    undo = route_method(scorer, "predict", lambda own, args, kwargs: "routed")
    try:
        assert scorer.predict(rows) == "routed"
        assert copy.deepcopy(scorer).predict(rows) == pickle.loads(pickle.dumps(scorer)).predict(rows) == 2
    finally:
        undo()
    assert scorer.predict(rows) == 2


TORCH_CHANGES = {
    "mode": lambda network: network.train(),
    "mode of a layer": lambda network: network[1].train(),
    "setting": lambda network: setattr(network[1], "p", 0.1),
    "weights": lambda network: network.load_state_dict({name: 2 * x for name, x in network.state_dict().items()}),
    "data": lambda network: network[0].weight.data.mul_(2),
    "dtype": lambda network: network.double(),
    "hook": lambda network: network[0].register_forward_hook(lambda *_: None),
    "layer": lambda network: network.append(copy.deepcopy(network[1])),
}


@pytest.mark.lengthy
@pytest.mark.parametrize("change", TORCH_CHANGES)
def test_change_of_a_torch_module_is_detected(change):
    import torch

    network = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Dropout(0.5)).eval()
    state = ModelState(network)
    network.train().eval().to("cpu")(torch.ones(1, 2))
    assert state.is_unchanged()

    TORCH_CHANGES[change](network)
    assert not state.is_unchanged()


def test_cache_of_the_first_call_is_no_state_but_a_kept_output_is():
    model = SimpleNamespace()
    state = ModelState(model)
    model.cache = np.zeros(2)
    assert not state.has_kept_state()
    assert not state.has_kept_state()

    model.cache = np.ones(2)
    assert state.has_kept_state()


def make_holder():
    import pandas as pd

    return SimpleNamespace(
        weights=np.zeros(10_000),
        large=np.zeros(600_000),
        strided=np.zeros((100, 100))[::-2, ::3],
        labels=np.array(["a"] * 5000, object),
        vocabulary={f"word{index}": index for index in range(5000)},
        nested={index: [0.0] for index in range(3000)},
        ranks=list(range(5000)),
        flags=bytearray(5000),
        table=pd.DataFrame({"price": np.zeros(500), "kind": pd.Categorical(["a", "b"] * 250)}),
    )


def rename_last_word(holder):
    holder.vocabulary["other"] = holder.vocabulary.pop("word4999")


LATE_WRITES = {
    "array": lambda holder: holder.weights.put(-1, 1),
    "large array": lambda holder: holder.large.put(-1, 1),
    "strided array": lambda holder: holder.strided.put(-1, 1),
    "array of objects": lambda holder: holder.labels.put(-1, "b"),
    "value": lambda holder: holder.vocabulary.update(word4000=0),
    "key": rename_last_word,
    "nested value": lambda holder: holder.nested[2999].append(1.0),
    "list": lambda holder: setitem(holder.ranks, -1, 0),
    "bytes": lambda holder: setitem(holder.flags, -1, 1),
    "cell": lambda holder: setitem(holder.table.loc, (499, "price"), 1.0),
    "category": lambda holder: setitem(holder.table.loc, (499, "kind"), "a"),
    "column": lambda holder: setitem(holder.table, "price", 1.0),
}


@pytest.mark.parametrize("has_dict_versions", sorted({False, state_module._HAS_DICT_VERSIONS}))
@pytest.mark.parametrize("write", LATE_WRITES)
def test_write_to_the_end_of_an_attribute_is_detected(write, has_dict_versions, monkeypatch):
    monkeypatch.setattr(state_module, "_HAS_DICT_VERSIONS", has_dict_versions)
    holder = make_holder()
    state = ModelState(holder)
    assert state.is_unchanged()

    LATE_WRITES[write](holder)
    assert not state.is_unchanged()


def test_model_with_arrays_too_large_to_compare_counts_as_changed():
    state = ModelState(SimpleNamespace(index=np.zeros(MAX_COMPARED_BYTES + 1, np.uint8)))
    assert state.is_too_large
    assert not state.is_unchanged()


ALIASES = {
    "data": lambda weight: weight.data,
    "numpy": lambda weight: weight.detach().numpy(),
    "asarray": lambda weight: np.asarray(weight.detach()),
    "dlpack": lambda weight: np.from_dlpack(weight.detach()),
}


@pytest.mark.lengthy
@pytest.mark.parametrize("rows", [100, 100_000])
@pytest.mark.parametrize("lifetime", ["for one write", "from before the snapshot", "from after the snapshot"])
@pytest.mark.parametrize("kind", ALIASES)
def test_write_through_an_alias_is_detected_until_it_is_undone(kind, lifetime, rows):
    import torch

    table = torch.nn.Embedding.from_pretrained(torch.zeros(rows, 2))
    kept = ALIASES[kind](table.weight) if "before" in lifetime else None
    state = ModelState(table)
    kept = ALIASES[kind](table.weight) if "after" in lifetime else kept

    for value in (0, 0, 1, 1, 0, 2):
        (ALIASES[kind](table.weight) if kept is None else kept)[-1, -1] = value
        assert table.weight[-1, -1] == value
        assert state.is_unchanged() == (value == 0)


@pytest.mark.lengthy
def test_write_to_a_tensor_without_a_version_of_its_own_is_detected():
    import torch

    matrix = np.zeros((100_000, 2), np.float32)
    with torch.inference_mode():
        holder = SimpleNamespace(inferred=torch.zeros(100_000))
    holder.borrowed = torch.from_numpy(matrix)
    state = ModelState(holder)

    matrix[-1] = 1
    assert not state.is_unchanged()
    matrix[-1] = 0
    assert state.is_unchanged()
    with torch.inference_mode():
        holder.inferred[-1] = 1
    assert not state.is_unchanged()


@pytest.mark.lengthy
@pytest.mark.parametrize("source", ["torch.load", "mmap", "safetensors"])
def test_loaded_weights_are_not_read_for_each_call(source, tmp_path):
    import torch
    from safetensors.torch import load_file, save_file

    path = tmp_path / "weights"
    (save_file if source == "safetensors" else torch.save)({"weight": torch.zeros(100_000)}, path)
    weights = load_file(path) if source == "safetensors" else torch.load(path, mmap=source == "mmap")
    state = ModelState(weights)
    assert state.is_unchanged()
    assert state.compared_bytes < 1000
