"""The compiled tree kernels: their leaves against the libraries', their index checks, and their compilation."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from dataclasses import replace
from unittest.mock import patch

import lightgbm
import llvmlite.binding as llvm
import numpy as np
import pytest
import xgboost
from sklearn.ensemble import HistGradientBoostingRegressor
from threadpoolctl import threadpool_limits

from ensemble_runtime.models.backends.registry import get_backend
from ensemble_runtime.models.backends.trees.model import Forest, Tree, identity
from ensemble_runtime.models.engines.trees import compiler, simd, walk
from ensemble_runtime.models.engines.trees.compiled import CompiledForest
from ensemble_runtime.models.engines.trees.nodes import Nodes, draw_threshold_rows
from support.trees import make_table, make_target, save, train

SPECIAL_VALUES = [0.0, -0.0, 1e-35, -1e-35, 1e-40, -0.5, -1, -7, 2.5, 99, 2**24, 2**31, 3e38, np.nan, np.inf, -np.inf]
STUMP = Tree(
    left=np.array([1, -1, -1]),
    right=np.array([2, -1, -1]),
    feature=np.zeros(3, int),
    threshold=np.zeros(3),
    missing_left=np.zeros(3, bool),
    value=np.array([[0.0], [1.0], [2.0]]),
)


@pytest.fixture(autouse=True, scope="module")
def _one_thread():
    with threadpool_limits(1):
        yield


def draw_hard_rows(nodes: Nodes, random: np.random.Generator) -> np.ndarray:
    """Return rows at and beside the thresholds and the special values."""
    rows = draw_threshold_rows(nodes, random)
    is_special = random.random(rows.shape) < 0.25
    rows[is_special] = random.choice(SPECIAL_VALUES, is_special.sum())
    return np.vstack([rows, *(np.nextafter(rows, rows.dtype.type(limit)) for limit in (-np.inf, np.inf))])


def add_up_in_each_kernel(nodes: Nodes, matrix: np.ndarray) -> dict[str, np.ndarray]:
    """Return the scores from each kernel that the trees fit, with each instruction set of this CPU."""
    costs = {walk.WalkedForest: np.inf}
    if np.bincount(nodes.tree[nodes.is_leaf]).max() <= 256:
        costs[simd.SimdForest] = -1
    scores = {}
    for instruction_set in compiler.list_instruction_sets():
        forest = CompiledForest(nodes, instruction_set)
        for layout, cost in costs.items():
            with patch.object(simd.SimdForest, "estimate_cost", return_value=cost):
                assert isinstance(forest.select_layout(len(matrix)), layout)
                scores[f"{layout.__name__}, {instruction_set.name}"] = forest.add_up(matrix)
    return scores


def assert_sums(nodes: Nodes, matrix: np.ndarray, expected: np.ndarray, atol: float = 0) -> None:
    for name, scores in add_up_in_each_kernel(nodes, matrix).items():
        np.testing.assert_allclose(scores + nodes.forest.base, expected, rtol=0, atol=atol, err_msg=name)


def assert_leaves(forest: Forest, matrix: np.ndarray, expected: np.ndarray) -> None:
    """Check the node that each row reaches in each tree."""
    trees = [replace(tree, value=np.arange(len(tree.left))[:, None], target=i) for i, tree in enumerate(forest.trees)]
    numbered = replace(forest, trees=trees, base=np.zeros(len(trees)))
    assert_sums(Nodes(numbered, matrix.shape[1], matrix.dtype), matrix, expected)


def flatten_trees(trees: list[Tree], width: int = 1) -> Nodes:
    return Nodes(Forest(trees, np.zeros(1), identity), width, np.dtype("f8"))


def make_stumps(count: int) -> list[Tree]:
    return [replace(STUMP, threshold=np.full(3, float(i)), missing_left=np.full(3, i % 2 == 1)) for i in range(count)]


def make_chain(leaves: int) -> Tree:
    """Return a tree that rounds its feature up to an integer from 0 to `leaves - 1`."""
    nodes = np.arange(2 * leaves - 1)
    is_split = (nodes % 2 == 0) & (nodes < nodes[-1])
    left, right = (np.where(is_split, nodes + side, -1) for side in (1, 2))
    return Tree(left, right, 0 * nodes, nodes / 2, nodes < 0, nodes[:, None] // 2)


@pytest.mark.filterwarnings("ignore:.* encountered in (cast|reduce):RuntimeWarning")
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("library", ["LightGBM", "XGBoost", "SKLearn"])
def test_rows_reach_the_leaves_of_the_library(library, dtype, seed, tmp_path):
    random = np.random.default_rng(seed)
    table = make_table(1500, seed, categories=library != "SKLearn")
    if library != "SKLearn":
        table["shop"] = (table["age"] * 130 % 71).round().astype(int).astype("category")
        table.loc[::11, "shop"] = np.nan
    model = train(library, table, classes=2 + seed)
    estimator = get_backend(library).parse(save(model, tmp_path), 1)
    forest = estimator.read_forest()
    rows = draw_hard_rows(Nodes(forest, table.shape[1], np.dtype(dtype)), random)

    if library == "LightGBM":
        splits = [(tree.left >= 0).sum() for tree in forest.trees]
        expected = model.booster_.predict(rows, pred_leaf=True) + splits
    elif library == "XGBoost":
        finite = xgboost.DMatrix(rows.clip(-3e38, 3e38))  # it rejects infinities
        expected = model.get_booster().predict(finite, pred_leaf=True, validate_features=False)
    else:
        expected = np.column_stack([each.tree_.apply(rows.astype("f4")) for each in model.estimators_])

    # Like scikit-learn itself, its `transform` rejects the infinities among the rows.
    matrix = rows.astype("f4") if library == "SKLearn" else estimator.transform(rows)
    assert_leaves(forest, matrix, expected)


@pytest.mark.filterwarnings("ignore:.* encountered in (cast|reduce):RuntimeWarning")
@pytest.mark.parametrize("library", ["LightGBM", "XGBoost", "SKLearn"])
def test_classes_have_the_scores_of_the_library_also_for_infinities(library, tmp_path):
    table = make_table(1500, categories=library != "SKLearn")
    estimator = get_backend(library).parse(save(train(library, table, classes=3, max_depth=8), tmp_path), 1)
    nodes = Nodes(estimator.read_forest(), table.shape[1], np.dtype("f4"))
    rows = draw_hard_rows(nodes, np.random.default_rng(0))
    if library == "SKLearn":  # its forests reject infinities, and have a score for each class in each leaf
        rows = rows.clip(-1e30, 1e30)

    for name, scores in add_up_in_each_kernel(nodes, rows).items():
        actual = nodes.forest.link(scores + nodes.forest.base)
        np.testing.assert_allclose(actual, estimator.predict(rows), rtol=0, atol=1e-6, err_msg=name)


@pytest.mark.filterwarnings("ignore:.* encountered in (cast|reduce):RuntimeWarning")
def test_feature_with_more_thresholds_than_a_byte_holds(tmp_path):
    random = np.random.default_rng(0)
    values = random.standard_normal((4000, 1))
    values[::9] = np.nan
    settings = {"max_bin": 2000, "num_leaves": 256, "min_data_in_leaf": 1, "min_data_in_bin": 1, "learning_rate": 1}
    dataset = lightgbm.Dataset(values, random.standard_normal(len(values)))
    booster = lightgbm.train(settings | {"verbose": -1, "num_threads": 1}, dataset, 4)
    forest = get_backend("LightGBM").parse(save(booster, tmp_path), 1).read_forest()
    nodes = Nodes(forest, 1, np.dtype("f8"))
    assert len(nodes.list_thresholds()[0]) > 2 * 255

    rows = draw_hard_rows(nodes, random)
    assert_leaves(forest, rows, booster.predict(rows, pred_leaf=True) + 255)


def test_nodes_that_no_row_reaches_are_ignored():
    pruned = replace(make_chain(3), left=np.array([-1, -1, 3, -1, -1]), value=np.arange(1.0, 6.0)[:, None])
    assert_sums(flatten_trees([pruned, STUMP]), np.array([[-1.0], [9.0]]), np.array([[2], [3]]))
    assert_sums(flatten_trees([pruned]), np.array([[9.0]]), np.array([[1]]))


def test_histogram_booster_sends_unknown_categories_with_missing_ones(tmp_path):
    table = make_table(1500)
    table.loc[::5, ["city", "zone"]] = np.nan
    model = HistGradientBoostingRegressor(max_iter=10, categorical_features=["city", "zone"])
    model.fit(table, make_target(table, 0))
    estimator = get_backend("SKLearn").parse(save(model, tmp_path), 1)
    nodes = Nodes(estimator.read_forest(), table.shape[1], np.dtype("f8"))
    table["city"] = table["city"].cat.rename_categories({"Oslo": "Atlantis"})
    rows = draw_hard_rows(nodes, np.random.default_rng(0))

    for matrix, expected in ((estimator.transform(table), model.predict(table)), (rows, estimator.predict(rows))):
        assert_sums(nodes, matrix, expected[:, None], atol=1e-12)


@pytest.mark.parametrize("count", [1, 31, 32, 33, 63, 64, 65, 254, 255, 256, 510, 511, 600])
@pytest.mark.parametrize("tile_bytes", [100, 2**19])
def test_sums_are_exact_at_the_ends_of_words_bins_blocks_and_tiles(count, tile_bytes, monkeypatch):
    for module in (walk, simd):
        monkeypatch.setattr(module, "_TILE_BYTES", tile_bytes)
    values = np.array([*range(count + 1), -np.inf, np.inf, np.nan])[:, None]
    right_turns = np.array([*range(count + 1), 0, count, (count + 1) // 2])[:, None]
    assert_sums(flatten_trees(make_stumps(count)), values, count + right_turns)


def test_matrix_of_another_width_never_reaches_the_kernel():
    with pytest.raises(ValueError, match="got 2 features"):
        CompiledForest(flatten_trees([STUMP])).add_up(np.zeros((1, 2)))


@pytest.mark.parametrize("instruction_set", compiler.list_instruction_sets(), ids=lambda each: each.name)
def test_single_rows_are_walked_and_blocks_are_not(instruction_set, tmp_path):
    forest = get_backend("LightGBM").parse(save(train("LightGBM", make_table()), tmp_path), 1).read_forest()
    compiled = CompiledForest(Nodes(forest, 5, np.dtype("f8")), instruction_set)
    assert isinstance(compiled.select_layout(1), walk.WalkedForest)
    assert isinstance(compiled.select_layout(64), simd.SimdForest)


def test_forest_that_does_not_fit_the_bytes_or_the_table_is_walked(monkeypatch):
    values = np.arange(257.0)[:, None]
    assert_sums(flatten_trees([make_chain(256)]), values, values.clip(0, 255))

    too_many_leaves = CompiledForest(flatten_trees([make_chain(257)]))
    np.testing.assert_array_equal(too_many_leaves.add_up(values), values)

    monkeypatch.setattr(simd, "_MAX_TABLE_BYTES", 256)
    too_many_thresholds = CompiledForest(flatten_trees([make_chain(256), *make_stumps(2)]))
    assert isinstance(too_many_thresholds.select_layout(256), walk.WalkedForest)


@pytest.mark.skipif(platform.machine() != "x86_64", reason="other CPUs have one instruction set")
@pytest.mark.parametrize(
    ("features", "expected"),
    [
        ({"avx512bw": True, "avx2": True, "bmi2": True}, "AVX-512"),
        ({"avx512f": True, "avx512bw": False, "avx2": True, "bmi2": True}, "AVX2"),
        ({"avx2": True, "bmi2": False}, "baseline"),
        (RuntimeError(), "baseline"),
    ],
)
def test_stored_kernel_serves_any_cpu_without_a_compilation(features, expected, monkeypatch):
    compiler.load_kernel()
    monkeypatch.setattr(compiler, "_run_numba", None)
    with patch.object(llvm, "get_host_cpu_features", side_effect=[features]):
        assert compiler.load_kernel.__wrapped__().instruction_set.name == expected


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        ({"left": np.array([3, -1, -1])}, "form a tree"),
        ({"left": np.array([-2, -1, -1])}, "form a tree"),
        ({"right": np.array([0, -1, -1])}, "form a tree"),
        ({"right": np.array([1, -1, -1])}, "form a tree"),
        ({"feature": np.array([1, 0, 0])}, "feature"),
        ({"feature": np.array([-1, 0, 0])}, "feature"),
        ({"target": 1}, "class"),
        ({"target": -1}, "class"),
        ({"value": np.zeros((3, 2))}, "class"),
        ({"value": np.zeros((2, 1))}, "length"),
        ({"categories": {1: [0]}}, "categorical"),
        ({"categories": {0: [-1]}}, "categorical"),
        ({"categories": {0: [2**30]}}, "too large"),
    ],
)
def test_invalid_index_never_reaches_the_kernel(damage, message):
    with pytest.raises(ValueError, match=message):
        Nodes(Forest([replace(STUMP, **damage)], np.zeros(1), identity), 1, np.dtype("f8"))


def test_kernel_is_compiled_once_and_needs_no_writable_folder(tmp_path, monkeypatch):
    compilations = iter([b"first", b"second", b"third"])
    monkeypatch.setattr(compiler, "_run_numba", lambda: next(compilations))
    (tmp_path / "file").touch()
    unwritable = tmp_path / "file" / "folder"  # permissions would not stop root
    folders = [unwritable, tmp_path / "cache"]

    assert compiler.read_or_compile([unwritable]) == b"first"
    assert [compiler.read_or_compile(folders) for _ in range(2)] == [b"second", b"second"]

    (stored,) = folders[1].iterdir()
    stored.write_bytes(stored.read_bytes()[:-1])
    assert [compiler.read_or_compile(folders) for _ in range(2)] == [b"third", b"third"]


def test_failed_compilation_names_its_cause_and_stores_nothing(tmp_path, monkeypatch):
    (tmp_path / "numba.py").write_text("raise ImportError('needs another NumPy')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with pytest.raises(RuntimeError, match="needs another NumPy"):
        compiler.read_or_compile([tmp_path / "cache"])
    assert not (tmp_path / "cache").exists()


def test_worker_loads_the_kernel_without_importing_numba():
    script = f"import sys, {compiler.__name__} as compiler; compiler.load_kernel(); assert 'numba' not in sys.modules"
    subprocess.run([sys.executable, "-c", script], check=True)
