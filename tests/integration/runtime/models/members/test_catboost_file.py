"""The bounds checks of trees and CTR tables, on files that CatBoost wrote."""

from __future__ import annotations

import json
import struct

import catboost
import numpy as np
import pytest
from flatbuffers.table import Table

from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.registry import read_signature
from ensemble_runtime.models.backends.trees.catboost_file import check_ctr_tables, check_tree_indices
from support.trees import make_table, save, train


def find_core_end(content: bytes) -> int:
    return 8 + struct.unpack_from("<I", content, 4)[0]


@pytest.mark.parametrize("seed", range(6))
def test_trained_models_pass(seed, tmp_path):
    random = np.random.default_rng(seed)
    numbers = random.integers(0, [12, 5, 2, 50], (300, 4))
    rows = [[*row, f"word{row[1]} word{row[2]}"] for row in numbers.tolist()]
    labels = (numbers[:, :3].sum(axis=1) + (numbers[:, 3] > 25)) % (2 + seed % 3)
    texts = [4] if seed % 2 else []
    model = catboost.CatBoostClassifier(
        iterations=15,
        cat_features=sorted({0, 1, 2, 4} - set(texts)),
        text_features=texts,
        max_ctr_complexity=4,
        one_hot_max_size=2 + 3 * (seed % 2),
        grow_policy=["SymmetricTree", "Depthwise", "Lossguide"][seed // 2],
        thread_count=1,
        verbose=0,
        allow_writing_files=False,
    )
    path = save(model.fit(rows, labels), tmp_path)
    assert b"static_provider_v1" in path.read_bytes()
    assert read_signature(path, "CatBoost").inputs[0].shape == (-1, 5)


@pytest.mark.parametrize("field", range(5))
def test_field_beyond_its_table_is_rejected(field, tmp_path):
    path = save(train("CatBoost", make_table()), tmp_path)
    content = bytearray(path.read_bytes())
    start = find_core_end(content) + 8
    root = start + struct.unpack_from("<I", content, start)[0]
    vtable = root - struct.unpack_from("<i", content, root)[0]
    struct.pack_into("<H", content, vtable + 4 + 2 * field, 0x3608)
    path.write_bytes(content)
    with pytest.raises(ModelInvalidError, match=r"corrupt.*out of bounds"):
        read_signature(path, "CatBoost")


def test_any_damage_passes_or_raises_value_error(tmp_path):
    content = save(train("CatBoost", make_table()), tmp_path).read_bytes()
    random = np.random.default_rng(0)
    rejected = 0
    for position in range(find_core_end(content), len(content)):
        with pytest.raises(ValueError, match="out of bounds"):
            check_ctr_tables(content[:position])
        try:
            check_ctr_tables(content[:position] + random.bytes(1) + content[position + 1 :])
        except ValueError:
            rejected += 1
    assert rejected


def locate_trees_vector(content: bytes, field: int) -> int:
    """Return the position of a vector in `TModelTrees`, as the FlatBuffers library finds it."""
    core = Table(content, 8 + struct.unpack_from("<I", content, 8)[0])
    trees = Table(content, core.Indirect(core.Pos + core.Offset(6)))
    return trees.Vector(trees.Offset(4 + 2 * field))


@pytest.mark.parametrize("value", [14_336, -1])
@pytest.mark.parametrize("field", [1, 2, 3], ids=["splits", "sizes", "starts"])
def test_index_beyond_the_trees_is_rejected(field, value, tmp_path):
    path = save(train("CatBoost", make_table()), tmp_path)
    content = bytearray(path.read_bytes())
    position = locate_trees_vector(content, field)
    struct.pack_into("<i", content, position, value)
    path.write_bytes(content)
    with pytest.raises(ModelInvalidError, match=r"corrupt.*not exist"):
        read_signature(path, "CatBoost")


def test_last_condition_is_the_highest_valid_split(tmp_path):
    model = train("CatBoost", make_table(), one_hot_max_size=3)
    model.save_model(str(tmp_path / "model.json"), format="json")
    conditions = 0
    for features in json.loads((tmp_path / "model.json").read_text())["features_info"].values():
        conditions += sum(len(feature.get("borders") or feature.get("values") or ()) for feature in features)
    content = bytearray(save(model, tmp_path).read_bytes())
    position = locate_trees_vector(content, 1)

    struct.pack_into("<i", content, position, conditions - 1)
    check_tree_indices(content)
    struct.pack_into("<i", content, position, conditions)
    with pytest.raises(ValueError, match="condition that does not exist"):
        check_tree_indices(content)


def test_any_damage_to_the_core_passes_or_raises_value_error(tmp_path):
    content = save(train("CatBoost", make_table()), tmp_path).read_bytes()
    random = np.random.default_rng(0)
    rejected = 0
    for position in random.integers(0, find_core_end(content), 2000):
        try:
            check_tree_indices(content[:position] + random.bytes(1) + content[position + 1 :])
        except ValueError:
            rejected += 1
    assert rejected
