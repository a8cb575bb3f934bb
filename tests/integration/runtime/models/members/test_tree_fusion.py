"""Fused groups of tabular models return the libraries' predictions, from one encoding and one call of the kernel."""

from __future__ import annotations

import sys
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
from threadpoolctl import threadpool_limits

from ensemble_runtime.commands.messages.profiling import ProfileRequest
from ensemble_runtime.commands.table import PROFILE
from ensemble_runtime.config import Engines, Member, ModelSource, TensorSpec
from ensemble_runtime.data.tables.unknown_categories import collect_unknown_categories, find_unknown_rows
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.backends.trees import xgboost
from ensemble_runtime.models.backends.trees.features import FeatureTable
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.trees import compiled, compiler, fusion, nodes
from ensemble_runtime.models.engines.tuning_cache import CACHE_BYTES, TuningCache
from ensemble_runtime.models.members.fusion import fuse_members
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.models.members.preprocess import ColumnsModel
from ensemble_runtime.server.shm.rings import SharedText
from ensemblectl.clients.host.client import run_runtime_command
from support.trees import make_inputs, make_table, predict, save, train

MERGED, SHARED = "trees.fusion.numba", "trees.fusion.shared"
TABLES = [make_table(seed=seed) for seed in range(3)]
ROWS = make_table(300, seed=9)


@pytest.fixture(autouse=True)
def _select_the_last_engine(monkeypatch):
    monkeypatch.setattr(nodes, "time_calls", lambda *_: [1.0, 0.5])
    for module in (compiled, fusion):
        monkeypatch.setattr(module, "MIN_CACHED_BYTES", 0)
    with threadpool_limits(1):
        yield


@pytest.fixture
def calls(monkeypatch):
    """Counts the encodings and the calls of the kernel."""
    counts = Counter()

    def count(owner, name):
        method = getattr(owner, name)

        def counted(*arguments):
            counts[name] += 1
            return method(*arguments)

        monkeypatch.setattr(owner, name, counted)

    count(FeatureTable, "to_matrix")
    count(compiled.CompiledForest, "add_up")
    return counts


def load_group(library, models, folder, rows=ROWS, engines=None):
    inputs = make_inputs(rows)[0]
    outputs = (TensorSpec(name="y", datatype="FP32", shape=predict(models[0], rows).shape[1:]),)
    device = default_cpu_device()
    members, loaded, paths = [], [], []
    for i, model in enumerate(models):
        (folder / str(i)).mkdir()
        paths.append(save(model, folder / str(i)))
        member = Member(name=f"fold{i}", model=ModelSource(uri=paths[i].as_uri(), format=library))
        members.append(member.model_copy(update={"engines": engines}))
        loaded.append(load_member(members[i], paths[i], inputs, outputs, device))
    return FusionGroup(members, loaded, paths, inputs, outputs, device)


def fuse(group):
    cache = TuningCache(SharedText(memoryview(bytearray(CACHE_BYTES))))
    return fuse_members(group, 256, cache), cache.list_active()


def assert_predicts(fused, models, rows=ROWS, further_inputs=()):
    outputs = fused.predict([*make_inputs(rows)[1], *further_inputs])
    for output, model in zip(outputs, models, strict=True):
        np.testing.assert_allclose(output, predict(model, rows), rtol=2e-6, atol=1e-6)


@pytest.mark.parametrize(
    ("library", "classes", "engine"),
    [("LightGBM", 2, MERGED), ("XGBoost", 3, MERGED), ("SKLearn", 3, MERGED), ("CatBoost", 2, SHARED)],
)
def test_folds_share_one_encoding_and_one_call(library, classes, engine, tmp_path, calls):
    rows = ROWS.select_dtypes("number") if library == "SKLearn" else ROWS
    models = [train(library, table[list(rows)], classes) for table in TABLES[:2]]
    fused, engines = fuse(load_group(library, models, tmp_path, rows))
    assert engines == [engine]
    for count in (1, len(rows)):
        calls.clear()
        assert_predicts(fused, models, rows[:count])
        assert calls == Counter(to_matrix=1, add_up=int(engine == MERGED))


@pytest.mark.parametrize("instruction_set", compiler.list_instruction_sets(), ids=lambda each: each.name)
def test_merged_folds_equal_the_library_with_each_instruction_set(instruction_set, tmp_path, monkeypatch):
    monkeypatch.setattr(compiled, "load_kernel", lambda _: compiler.load_kernel(instruction_set))
    without_bern = TABLES[1].assign(city=TABLES[1]["city"].cat.remove_categories("Bern"))
    models = [train("LightGBM", table, 3) for table in (TABLES[0], without_bern)]
    fused, engines = fuse(load_group("LightGBM", models, tmp_path))
    assert engines == [MERGED]
    for count in (1, 65, len(ROWS)):
        assert_predicts(fused, models, ROWS[:count])


def test_folds_keep_their_own_categories(tmp_path, calls):
    without_bern = TABLES[1].assign(city=TABLES[1]["city"].cat.remove_categories("Bern"))
    models = [train("LightGBM", table) for table in (TABLES[0], without_bern, TABLES[2])]
    fused, _ = fuse(load_group("LightGBM", models, tmp_path))
    rows = ROWS[:4].assign(city=["Oslo", "Bern", "Atlantis", None]).astype({"city": "category"})

    calls.clear()
    with collect_unknown_categories() as reports:
        assert_predicts(fused, models, rows)

    assert calls == Counter(to_matrix=2, add_up=1)
    unknown = {key: positions.tolist() for key, positions in find_unknown_rows(reports, len(rows)).items()}
    assert unknown == {("fold0", "city"): [2], ("fold1", "city"): [1, 2], ("fold2", "city"): [2]}


def test_first_level_of_a_stack_merges_only_its_similar_forests(tmp_path):
    variants = [{}, {"objective": "poisson"}, {"linear_tree": True}, {"num_leaves": 4}]
    models = [train("LightGBM", TABLES[0], 0, **options) for options in variants]
    group = load_group("LightGBM", models, tmp_path)
    selecting = [ColumnsModel(model, [(0, None), (1, None)], group.inputs) for model in group.models]
    fused, engines = fuse(replace(group, models=selecting, inputs=(*group.inputs, *group.outputs)))
    assert engines == [MERGED]
    assert_predicts(fused, models, further_inputs=[np.zeros((len(ROWS), 1), np.float32)])


@pytest.mark.parametrize("pinned", [None, "trees.cpu.onnxruntime"])
def test_other_engines_serve_if_they_are_pinned_or_numba_is_missing(pinned, tmp_path, monkeypatch, calls, caplog):
    if pinned is None:
        monkeypatch.setitem(sys.modules, "numba", None)
    models = [train("LightGBM", table) for table in TABLES[:2]]
    fused, engines = fuse(load_group("LightGBM", models, tmp_path, engines=pinned and Engines(pin=(pinned,))))
    assert engines == [SHARED]
    assert_predicts(fused, models)
    assert not calls["add_up"]
    assert caplog.text.count("WARNING") == caplog.text.count("needs numba") == (0 if pinned else len(models))


def test_small_folds_without_an_engine_are_merged_only_if_their_thresholds_match(tmp_path, monkeypatch):
    monkeypatch.setattr(compiled, "MIN_CACHED_BYTES", 2**30)
    models = [train("XGBoost", table) for table in TABLES[:2]]
    group = load_group("XGBoost", models, tmp_path, engines=Engines(disable=("*.onnxruntime",)))
    fused, engines = fuse(group)
    assert engines == [MERGED]
    assert_predicts(fused, models)

    def read_as_less_or_equal(*arguments, read=xgboost._read_tree):
        tree = read(*arguments)
        return replace(tree, threshold=np.nextafter(tree.threshold.astype("f4"), np.float32(np.inf)))

    monkeypatch.setattr(xgboost, "_read_tree", read_as_less_or_equal)
    assert fuse(group)[1] == ["reference"]


def test_merged_forest_that_swaps_its_members_is_rejected(tmp_path, monkeypatch):
    merge = fusion._merge_forests
    monkeypatch.setattr(fusion, "_merge_forests", lambda *arguments: replace(merge(*arguments), members=[1, 0]))
    models = [train("LightGBM", table) for table in TABLES[:2]]
    assert fuse(load_group("LightGBM", models, tmp_path))[1] == [SHARED]


def test_quick_profile_expects_an_untuned_forest_to_gain_from_fusion(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    model = train("LightGBM", make_table(3000), classes=6)
    group = load_group("LightGBM", [model], tmp_path)
    assert group.file_bytes >= nodes.MIN_CACHED_BYTES, "its tuning is postponed"
    request = ProfileRequest(
        members=group.members,
        inputs=group.inputs,
        outputs=group.outputs,
        devices=[group.device],
        batch_sizes=[1],
        folds=True,
        quick=True,
    )
    (record,) = [record for record in run_runtime_command(PROFILE, request) if "architecture" in record]
    assert record["engine"] == "reference"
    assert record["furtherSeconds"] < record["seconds"] / 2
