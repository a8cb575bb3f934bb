"""Composed transforms give the result of a plain recursion, whatever the order in which outputs return."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator
from random import Random
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.programs.transforms.base import (
    WAIT,
    BatchTransform,
    InvalidItemError,
    MemberPart,
    OnePart,
    Split,
    Tensors,
    Transform,
    TransformContext,
    TransformError,
    take_row,
)
from ensemble_runtime.programs.transforms.chain import Chain, Row

PRIME = 1_000_003


def make_context(datatype: str = "INT64", shape: tuple[int, ...] = (), **fields: Any) -> TransformContext:
    inputs = (ItemSpec(name="x", datatype=datatype, shape=shape, **fields),)
    signature = ItemSignature(inputs, (ItemSpec(name="y", datatype="INT64", shape=()),))
    return TransformContext(items=signature, parts=signature, members=("a", "b"))


def predict(rows: Tensors, member: str | None = None) -> Tensors:
    return {"y": (rows["x"] * {None: 7, "a": 11, "b": 13}[member] + 1) % PRIME}


def plan_parts(value: int) -> list[tuple[int, str | None, bool]]:
    """Return an item's parts: a value, the only member, and whether the part depends on the earlier outputs."""
    random = Random(value)
    return [
        (random.randrange(PRIME), random.choice([None, None, None, "a", "b"]), random.random() < 0.25)
        for _ in range(random.randrange(5))
    ]


class RandomSplit(Split):
    def __init__(self, value: int) -> None:
        self.plan = plan_parts(value)
        self.count = len(self.plan) + value % 2  # an upper bound
        self.total = value
        self.is_finished = False

    def parts(self) -> Iterator[Any]:
        for value, member, is_adaptive in self.plan:
            if is_adaptive:
                yield WAIT
            inputs = {"x": np.array(value + is_adaptive * self.total)}
            yield inputs if member is None else MemberPart(inputs, member)

    def add(self, index: int, outputs: Tensors) -> None:
        assert not self.is_finished
        self.total = (self.total + (index + 1) * int(outputs["y"])) % PRIME

    def finish(self) -> Tensors:
        assert not self.is_finished
        self.is_finished = True
        return {"y": np.array(self.total % PRIME)}


class RandomTransform(Transform[TransformOptions]):
    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        return RandomSplit(int(item["x"]))


class Shift(BatchTransform[TransformOptions]):
    def preprocess(self, inputs: Tensors) -> Tensors:
        return {"x": 2 * inputs["x"] + 1}

    def postprocess(self, outputs: Tensors) -> Tensors:
        return {"y": 3 * outputs["y"] + 2}


def compute_recursively(kinds: list[type], value: int, member: str | None = None) -> int:
    if not kinds or member is not None:
        return int(predict({"x": np.array(value)}, member)["y"])
    if kinds[0] is Shift:
        return 3 * compute_recursively(kinds[1:], 2 * value + 1) + 2
    total = value
    for index, (part, only, is_adaptive) in enumerate(plan_parts(value)):
        total = (total + (index + 1) * compute_recursively(kinds[1:], part + is_adaptive * total, only)) % PRIME
    return total % PRIME


def make_chain(kinds: list[type], context: TransformContext | None = None) -> Chain:
    return Chain([kind(TransformOptions(), context or make_context()) for kind in kinds])


def test_any_order_of_outputs_gives_the_result_of_the_recursion() -> None:
    for seed in range(300):
        random = Random(seed)
        kinds = random.choices([RandomTransform, Shift], [3, 1], k=random.randint(1, 4))
        item = {"x": np.array(seed)}
        expected = compute_recursively(kinds, seed)
        run = make_chain(kinds).start(item)
        in_flight: list[Row] = []
        progress = [0.0]
        while True:
            if not in_flight or random.random() < 0.5:
                rows = run.take_rows(random.randint(1, 4))
                assert len({row.batch_key for row in rows}) <= 1
                in_flight += rows
                if not in_flight:
                    break
            else:
                row = in_flight.pop(random.randrange(len(in_flight)))
                run.add(row.origin, predict(row.inputs, row.origin.member))
            progress.append(run.progress)
        assert run.result == {"y": expected}, seed
        assert progress == sorted(progress)
        assert run.progress == 1
        assert make_chain(kinds).run(item, predict, batch_size=random.randint(1, 5)) == {"y": expected}, seed


@pytest.mark.parametrize("is_borrowing", [True, False])
def test_outputs_may_be_overwritten_once_they_are_read(is_borrowing: bool) -> None:
    """A split that borrows adds the outputs at once, and any other may keep them."""
    finished = []

    class Total(Split):
        count = 3
        borrows_outputs = is_borrowing

        def __init__(self) -> None:
            self.terms: list[Any] = []

        def parts(self) -> Iterator[Any]:
            return ({"x": np.array(index)} for index in range(self.count))

        def add(self, index: int, outputs: Tensors) -> None:
            self.terms.append(int(outputs["y"]) if is_borrowing else outputs["y"])

        def finish(self) -> Tensors:
            finished.append(self)
            return {"y": np.array(sum(self.terms))}

    class Totals(Transform[TransformOptions]):
        def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
            return Total()

    run = make_chain([Totals, Totals]).start({"x": np.array(0)})
    while rows := run.take_rows(4):
        arena = np.array([predict(row.inputs)["y"] for row in rows])
        finished.clear()
        steps = [run.read_outputs(row.origin, take_row({"y": arena}, index)) for index, row in enumerate(rows)]
        assert not finished, "finishing may take long, and must not hold the rows"
        arena[:] = -1
        for step in steps:
            step()
    assert run.result == {"y": 3 * (1 + 8 + 15)}
    assert run.progress == 1


def test_the_batched_form_equals_the_items_one_by_one() -> None:
    chain = make_chain([Shift, Shift])
    items = {"x": np.arange(5)}
    results = chain.postprocess(predict(chain.preprocess(items)))
    assert chain.is_batched
    assert results["y"].tolist() == [chain.run(take_row(items, row), predict)["y"] for row in range(5)]


def test_only_the_splits_with_rows_in_flight_are_in_memory() -> None:
    alive: weakref.WeakSet[Split] = weakref.WeakSet()

    class Many(OnePart):
        def parts(self) -> Iterator[Any]:
            return ({"x": np.array(index)} for index in range(1000))

    class Outer(Transform[TransformOptions]):
        def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
            return Many(item)

    class Inner(Transform[TransformOptions]):
        def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
            split = OnePart(item)
            alive.add(split)
            return split

    counts = []
    gc.disable()
    try:
        chain = make_chain([Outer, Inner])
        chain.run({"x": np.array(0)}, predict, batch_size=4, on_progress=lambda _: counts.append(len(alive)))
    finally:
        gc.enable()
    assert len(counts) == 250
    assert max(counts) <= 8


@pytest.mark.parametrize(
    ("context", "part", "error", "message"),
    [
        (make_context(), [1], TransformError, "expected a dict"),
        (make_context(), {"z": 1}, TransformError, "no 'x'"),
        (make_context(), {"x": [1, 2]}, TransformError, r"shape \[2\], expected \[\]"),
        (make_context(), {"x": 0.5}, TransformError, "INT64 cannot hold"),
        (make_context("UINT8"), {"x": 256}, TransformError, "UINT8 cannot hold"),
        (make_context("BYTES"), {"x": 1}, TransformError, "expected text"),
        (make_context("BYTES", max_bytes=3), {"x": "éé"}, InvalidItemError, "maxBytes"),
        (make_context(shape=(-1,), max_length=2), {"x": [1, 2, 3]}, InvalidItemError, "maxLength"),
        (make_context(), MemberPart({"x": np.array(1)}, "c"), TransformError, "named 'c'"),
    ],
)
def test_a_part_that_does_not_fit_its_row_is_never_cast_or_cut(
    context: TransformContext, part: Any, error: type[Exception], message: str
) -> None:
    class Constant(Transform[TransformOptions]):
        def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
            return OnePart(part)

    with pytest.raises(error, match=message):
        make_chain([Constant], context).run({"x": np.array(0)}, predict)
