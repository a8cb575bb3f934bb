"""A cascade over a synchronous fake pipeline: which members get which rows, and the outputs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from random import Random
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray
from scipy.stats import entropy

from ensemble_runtime.config import Cascade as Document
from ensemble_runtime.config import Certainty, Combination, Datatype, Rule, TensorSpec
from ensemble_runtime.models.evaluation.cascade_simulation import simulate_cascade
from ensemble_runtime.models.evaluation.selection import MemberPredictions as EvaluatedMembers
from ensemble_runtime.server.dispatch.cascade.pipeline import CascadePipeline
from ensemble_runtime.server.dispatch.cascade.stages import to_ranges
from ensemble_runtime.server.dispatch.port import (
    COMPLETE,
    CascadeStatus,
    Health,
    InferenceOutcome,
    OutcomeKind,
    OverloadedError,
    RequestOptions,
)
from ensemblectl.checking.tuning.cascade_tuning import CascadeTuner
from ensemblectl.checking.tuning.configurations import MemberOption
from support.evaluation import make_config

CLASSES = 3
NAMES = ("a", "b", "c", "d", "e")


class Rows:
    """A fake lease with each member's outputs for its rows."""

    def __init__(self, values: NDArray[np.float32]) -> None:
        self.values = values
        self.rows = values.shape[1]
        self.inputs = np.column_stack((np.arange(self.rows), values[0, :, 0])).astype(np.float32)  # a number, and noise
        self.own = np.full_like(values, 7)
        self.whole = np.full(values.shape[1:], 7, np.float32)  # stale data from another request
        self.asked = np.zeros(values.shape[:2], int)
        self.released = 0

    def input(self, _: int) -> memoryview:
        return memoryview(self.inputs).cast("B")

    def output(self, _: int) -> NDArray[np.float32]:
        return self.whole

    def member_output(self, name: str, _: int) -> NDArray[np.float32]:
        return self.own[NAMES.index(name)]


class Members:
    """A pipeline that adds up the members' rows at once, as the combiner does."""

    def __init__(self, document: Document, weights: Sequence[float] = (1.0,) * len(NAMES), fails: str = "") -> None:
        self.config: Any = SimpleNamespace(
            members=[SimpleNamespace(name=name, weight=w) for name, w in zip(NAMES, weights, strict=True)],
            inputs=[TensorSpec(name="x", datatype=Datatype.FP32, shape=(1,))],
            outputs=[TensorSpec(name="y", datatype=Datatype.FP32, shape=(CLASSES,))],
            combination=Combination(rule=Rule.SOFT_VOTE, cascade=document),
            remotes=(),
            serving=SimpleNamespace(queue_requests=64, quorum=None),
            under_load_requests=None,
        )
        self.max_rows = 100
        self.in_flight = 0
        self.full = False
        self.fails = fails
        self.shares = np.array(weights, np.float32) / sum(weights)
        self.options: list[RequestOptions] = []

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> Any:
        if self.full:
            raise OverloadedError("full", 1.0)
        return rows

    def submit(self, lease: Rows, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        asked = options.only or NAMES
        self.options.append(options)
        if self.fails in asked:
            done(InferenceOutcome(OutcomeKind.MEMBER_FAILED, {self.fails: "raised an error"}))
            return
        for first, count in options.row_ranges or ((0, lease.rows),):
            rows = slice(first, first + count)
            seen = lease.inputs[rows, 0].astype(int)  # members identify a row by its input
            if options.row_ranges != ((0, 1),) and (lease.rows > 1 or options.only is None):
                lease.whole[rows] = 0
            for member in map(NAMES.index, asked):
                lease.asked[member, seen] += 1
                lease.own[member, rows] = lease.values[member, seen]
                lease.whole[rows] += lease.own[member, rows] * self.shares[member]
        done(COMPLETE)

    def release(self, lease: Rows) -> None:
        lease.released += 1

    def cancel(self, lease: Rows) -> None:
        lease.released += 1

    def health(self) -> Health:
        return Health(True, "", (), {}, {})


@pytest.fixture(scope="module")
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


def said(random: np.random.Generator, rows: int, sharpness: float = 3.0) -> NDArray[np.float32]:
    """Probabilities of members that mostly agree."""
    logits = random.normal(size=(len(NAMES), rows, CLASSES)) + sharpness * random.normal(size=(rows, CLASSES))
    values = np.exp(logits)
    return (values / values.sum(axis=-1, keepdims=True)).astype(np.float32)


def ask(
    cascade: CascadePipeline, rows: Rows, options: RequestOptions | None = None
) -> tuple[InferenceOutcome, NDArray[np.float32]]:
    """Run a request and release it; return the outcome and a copy of the output."""
    found: list[tuple[InferenceOutcome, NDArray[np.float32]]] = []
    cascade.submit(rows, options or RequestOptions(), lambda outcome: found.append((outcome, rows.whole.copy())))
    cascade.release(rows)
    assert rows.released == 1
    return found[0]


def status(cascade: CascadePipeline) -> CascadeStatus:
    found = cascade.health().cascade
    assert found is not None
    return found


def staged(*thresholds: float, **more: Any) -> Document:
    stages = (("c",), ("a", "d"), ("b", "e"))
    return Document(agreement=0.9, stages=stages, thresholds=thresholds, **more)


WEIGHTS = st.lists(st.sampled_from([0.5, 1.0, 3.0]), min_size=len(NAMES), max_size=len(NAMES))


ENDS = [(Certainty.MARGIN, 1.0, 0.0), (Certainty.ENTROPY, 0.0, 9.0), (Certainty.VOTES, 1.0, 0.0)]
"""Thresholds at which hardly any row stops, and at which all do."""


def certainty_of(certainty: Certainty, said: NDArray[np.float32], weights: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the mean of these members, in the quantity that the thresholds apply to."""
    mean = np.average(said, axis=0, weights=weights)
    if certainty is Certainty.ENTROPY:
        return -entropy(mean, axis=-1)
    if certainty is Certainty.VOTES:
        return np.average(said.argmax(axis=-1) == mean.argmax(axis=-1), axis=0, weights=weights)
    best = np.sort(mean, axis=-1)
    return best[:, -1] - best[:, -2]


@pytest.mark.parametrize("certainty", Certainty)
@given(
    st.integers(0, 10**6),
    st.integers(1, 40),
    st.tuples(st.floats(0, 1), st.floats(0, 1)),
    st.sampled_from([0.0, 1.0]),
    WEIGHTS,
)
def test_rows_exit_when_confidence_exceeds_threshold(
    loop: asyncio.AbstractEventLoop,
    certainty: Certainty,
    seed: int,
    rows: int,
    thresholds: tuple[float, float],
    audit: float,
    weights: list[float],
) -> None:
    values, shares = said(np.random.default_rng(seed), rows), np.array(weights)
    document = staged(*thresholds, audit=audit, thresholds_of=certainty)
    cascade, request = CascadePipeline(Members(document, weights), loop), Rows(values)
    _, answers = ask(cascade, request)

    asked = [[2], [2, 0, 3], [0, 1, 2, 3, 4]]
    means = [np.average(values[members], axis=0, weights=shares[members]) for members in asked]
    sure = np.array([certainty_of(certainty, values[members], shares[members]) for members in asked[:2]])
    bars = np.array(thresholds)[:, None] * (-1 if certainty is Certainty.ENTROPY else 1)
    known = (abs(sure - bars) > 1e-4).all(axis=0)  # the others depend on rounding
    last = np.where(sure[0] > bars[0], 0, np.where(sure[1] > bars[1], 1, 2))
    for row in np.flatnonzero(known).tolist():
        # Certain rows exit too, with the full ensemble's class.
        stopped = np.allclose(answers[row], means[last[row]][row], atol=1e-5)
        assert stopped or answers[row].argmax() == means[2][row].argmax()
    if audit:
        assert (request.asked == 1).all()  # no member twice
        found = status(cascade)
        assert found.audited == rows
        best = np.sort(means[2], axis=-1)
        level = int((best[:, -1] - best[:, -2] < 1e-5).sum())  # those depend on rounding
        assert found.agreeing == pytest.approx((answers.argmax(axis=-1) == means[2].argmax(axis=-1)).sum(), abs=level)


@pytest.mark.parametrize("certainty", Certainty)
def test_rows_reach_the_members_that_evaluation_predicts(loop: asyncio.AbstractEventLoop, certainty: Certainty) -> None:
    values = said(np.random.default_rng(8), 60, 1.0)
    known = EvaluatedMembers(values, (1.0,) * len(NAMES), Combination(rule=Rule.SOFT_VOTE))
    config = make_config({"shape": values.shape[2:]}, members=NAMES, rule=Rule.SOFT_VOTE)
    tuner = CascadeTuner(config, [[MemberOption(1.0, [own])] for own in values], [[own] for own in values], certainty)
    plans = [plan for _, _, plan in tuner.list_estimates((0,) * len(NAMES)) if plan.stages]
    stopped = set()
    for plan in plans[:: 1 + len(plans) // 30]:
        _, last = simulate_cascade(known, plan.stages, plan.thresholds, certainty)
        stages = tuple(tuple(NAMES[member] for member in stage) for stage in plan.stages)
        document = Document(
            agreement=0.9, stages=stages, thresholds=plan.thresholds, thresholds_of=certainty, audit=0.0
        )
        cascade, together = CascadePipeline(Members(document), loop), Rows(values)
        ask(cascade, together)
        alone = [Rows(values[:, row : row + 1]) for row in range(10)]
        for row in alone:
            ask(cascade, row)
        foreseen = np.array([last >= stage for stage in range(len(stages))])
        for stage, members in enumerate(plan.stages):
            assert (together.asked[list(members)] == foreseen[stage]).all()
            assert all((row.asked[list(members)] == foreseen[stage, i]).all() for i, row in enumerate(alone))
        stopped |= set(last.tolist())
    assert stopped == {0, 1, 2}


@pytest.mark.parametrize("rows", [1, 5])
@pytest.mark.parametrize("failing", NAMES)
def test_failing_member_fails_requests_that_reach_it(loop: asyncio.AbstractEventLoop, rows: int, failing: str) -> None:
    """An audit in which it fails is not counted."""
    pipeline = Members(staged(0.0, 0.0, audit=1.0), fails=failing)
    cascade = CascadePipeline(pipeline, loop)
    outcome, _ = ask(cascade, Rows(said(np.random.default_rng(0), rows)))
    assert outcome.answered is (failing != "c")
    assert status(cascade).audited == 0


def test_outcome_lists_used_members(loop: asyncio.AbstractEventLoop) -> None:
    values = said(np.random.default_rng(1), 1)
    used = [
        ask(CascadePipeline(Members(staged(*t, audit=0.0)), loop), Rows(values))[0].used
        for t in ((0, 0), (1, 0), (1, 1))
    ]
    assert used == [("c",), ("a", "c", "d"), None]


def test_request_options_can_bypass_stages(loop: asyncio.AbstractEventLoop) -> None:
    cascade = CascadePipeline(Members(staged(0.0, 0.0)), loop)
    for options in (
        RequestOptions(cascade=False),
        RequestOptions(individually=True),
        RequestOptions(disagreement=True),
        RequestOptions(min_members=2, deadline=1.0),
    ):
        rows = Rows(said(np.random.default_rng(2), 4))
        assert ask(cascade, rows, options)[0] is COMPLETE and (rows.asked == 1).all()


def test_stages_inherit_priority_and_remaining_time(
    loop: asyncio.AbstractEventLoop,
) -> None:
    pipeline = Members(staged(1.0, 1.0, audit=0.0))
    ask(
        CascadePipeline(pipeline, loop),
        Rows(said(np.random.default_rng(5), 1, 0.1)),
        RequestOptions(priority=1, timeout=2.0, age=0.5),
    )
    assert [options.only for options in pipeline.options] == [("c",), ("a", "d"), ("b", "e")]
    assert all((options.priority, options.timeout) == (1, 2.0) for options in pipeline.options)
    ages = [options.age for options in pipeline.options]
    assert ages == sorted(ages) and ages[0] >= 0.5 and ages[-1] < 60


@pytest.mark.parametrize(("certainty", "surest", "least_sure"), ENDS)
def test_thresholds_relax_only_under_backpressure(
    loop: asyncio.AbstractEventLoop, certainty: Certainty, surest: float, least_sure: float
) -> None:
    eased = {"agreement": 0.8, "thresholds": (least_sure, least_sure)}
    document = staged(surest, surest, thresholds_of=certainty, audit=0.0, under_load=eased)
    pipeline = Members(document)
    cascade, random = CascadePipeline(pipeline, loop), np.random.default_rng(3)
    assert ask(cascade, Rows(said(random, 1, 0.1)))[0] is COMPLETE
    pipeline.full = True
    with pytest.raises(OverloadedError):
        cascade.lease(1, [])
    outcome, _ = ask(cascade, Rows(said(random, 1, 0.1)))
    assert (outcome.used, outcome.agreement) == (("c",), 0.8) and status(cascade).relaxed == 1
    pipeline.full = False
    cascade.lease(1, [])
    assert ask(cascade, Rows(said(random, 1, 0.1)))[0] is COMPLETE


def test_thresholds_relax_while_the_queue_exceeds_the_latency_target(loop: asyncio.AbstractEventLoop) -> None:
    certainty, surest, least_sure = ENDS[0]
    eased = {"agreement": 0.8, "thresholds": (least_sure, least_sure)}
    pipeline = Members(staged(surest, surest, thresholds_of=certainty, audit=0.0, under_load=eased))
    pipeline.config.under_load_requests = 10
    cascade, random = CascadePipeline(pipeline, loop), np.random.default_rng(3)
    for pipeline.in_flight, relaxed in ((10, 0), (11, 1), (10, 1)):
        cascade.lease(1, [])
        ask(cascade, Rows(said(random, 1, 0.1)))
        assert status(cascade).relaxed == relaxed


@pytest.mark.lengthy
@pytest.mark.parametrize(("certainty", "least_sure"), [(certainty, least) for certainty, _, least in ENDS])
def test_drift_widens_thresholds_until_target_is_met(
    loop: asyncio.AbstractEventLoop, caplog: pytest.LogCaptureFixture, certainty: Certainty, least_sure: float
) -> None:
    document = staged(least_sure, least_sure, thresholds_of=certainty, audit=1.0)
    cascade, random = CascadePipeline(Members(document), loop, Random(0)), np.random.default_rng(4)

    def agreement() -> float:
        before = status(cascade)
        for _ in range(400):
            ask(cascade, Rows(said(random, 1, 1.0)))
        after = status(cascade)
        return (after.agreeing - before.agreeing) / (after.audited - before.audited)

    assert agreement() < 0.9 and status(cascade).widened > 0
    assert "thresholds were widened" in caplog.text
    for _ in range(5):
        last = agreement()
    assert last >= 0.9 and status(cascade).widened <= 1


@given(st.lists(st.booleans(), min_size=1, max_size=40).filter(any))
def test_ranges_cover_exactly_the_rows(chosen: list[bool]) -> None:
    found = to_ranges(np.flatnonzero(chosen))
    rows = [row for first, count in found for row in range(first, first + count)]
    assert rows == np.flatnonzero(chosen).tolist()
    assert all(first + count < other for (first, count), (other, _) in pairwise(found))
