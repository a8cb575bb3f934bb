"""A chain frees large results early, and passes no estimate on that could never be admitted."""

from __future__ import annotations

import weakref

import numpy as np
import pytest

from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.programs.transforms.base import (
    ItemTooLargeError,
    OnePart,
    Split,
    Tensors,
    Transform,
    TransformContext,
)
from ensemble_runtime.programs.transforms.chain import Chain

SIGNATURE = ItemSignature(*[(ItemSpec(name=name, datatype="INT64", shape=()),) for name in "xy"])
CONTEXT = TransformContext(items=SIGNATURE, parts=SIGNATURE)


class BudgetOptions(TransformOptions):
    @property
    def memory_budget_bytes(self) -> int:
        return 100


class ForgetfulSplit(OnePart):
    """Keeps no reference to its part's outputs. Its result is 1 if they are still alive."""

    def add(self, index: int, outputs: Tensors) -> None:
        self.reference = weakref.ref(outputs["y"])

    def finish(self) -> Tensors:
        return {"y": np.array(int(self.reference() is not None))}


class Forgetful(Transform[BudgetOptions]):
    def estimate_memory(self, item: Tensors, wanted: frozenset[str]) -> int:
        return int(item["x"])

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        return ForgetfulSplit(item)


CHAIN = Chain([Forgetful(BudgetOptions(), CONTEXT), Forgetful(BudgetOptions(), CONTEXT)])


def test_result_of_a_part_is_freed_before_its_item_finishes() -> None:
    assert CHAIN.run({"x": np.array(1)}, lambda rows: {"y": rows["x"]})["y"] == 0


def test_estimate_beyond_the_budget_is_rejected() -> None:
    assert CHAIN.estimate_memory({"x": np.array(100)}, frozenset("y")) == 100
    with pytest.raises(ItemTooLargeError):
        CHAIN.estimate_memory({"x": np.array(101)}, frozenset("y"))
