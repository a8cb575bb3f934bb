"""The compiled tree walk: its leaves against the libraries', its index checks, and its compilation."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
import xgboost
from sklearn.ensemble import HistGradientBoostingRegressor
from threadpoolctl import threadpool_limits

from ensemble_runtime.backends.registry import get_backend
from ensemble_runtime.backends.trees.model import Forest, Tree, identity
from ensemble_runtime.engines.trees import compiler, walk
from ensemble_runtime.engines.trees.nodes import Nodes, draw_threshold_rows
from ensemble_runtime.engines.trees.walk import WalkedForest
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


def find_leaves(forest: Forest, matrix: np.ndarray) -> np.ndarray:
    """Return the node that each row reaches in each tree."""
    trees = [replace(tree, value=np.arange(len(tree.left))[:, None], target=i) for i, tree in enumerate(forest.trees)]
    numbered = replace(forest, trees=trees, base=np.zeros(len(trees)))
    return WalkedForest(Nodes(numbered, matrix.shape[1], matrix.dtype)).add_up(matrix)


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

    np.testing.assert_array_equal(find_leaves(forest, estimator.transform(rows)), expected)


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
        scores = WalkedForest(nodes).add_up(matrix) + nodes.forest.base
        np.testing.assert_allclose(scores[:, 0], expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("count", [1, 31, 32, 33, 64, 65, 300])
def test_sums_are_exact_at_the_ends_of_words_blocks_and_tiles(count, monkeypatch):
    monkeypatch.setattr(walk, "_TILE_BYTES", 100)
    trees = [replace(STUMP, threshold=np.full(3, float(i))) for i in range(count)]
    forest = WalkedForest(Nodes(Forest(trees, np.zeros(1), identity), 1, np.dtype("f8")))
    values = np.arange(count + 1.0)[:, None]
    np.testing.assert_array_equal(forest.add_up(values), count + values)
    with pytest.raises(ValueError, match="got 2 features"):
        forest.add_up(np.zeros((1, 2)))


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
