"""In a cascade with a quorum, the remaining members replace missing ones where they can."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from ensemble_runtime.config import Cascade as Document
from ensemble_runtime.config import Combination, Datatype, Rule, TensorSpec
from ensemble_runtime.config.serving import Quorum
from ensemble_runtime.server.dispatch.cascade.pipeline import CascadePipeline
from ensemble_runtime.server.dispatch.port import COMPLETE, InferenceOutcome, OutcomeKind, RequestOptions

NAMES = ("a", "b", "c", "d", "e")
COLUMNS, CLASSES = 2, 3
DEADLINE = 0.5
FAILED, LATE = "raised an error", "did not answer in time"


class Rows:
    """A fake lease; members read its inputs, and nothing writes to it after its release."""

    def __init__(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> None:
        self.rows, self.shapes = rows, shapes
        self.x = np.zeros((rows, COLUMNS), np.float32)
        self.whole = np.full((rows, CLASSES), 7, np.float32)
        self.said = np.full((len(NAMES), rows, CLASSES), np.nan, np.float32)
        self.settled = True
        """False if a late member may still report on it."""
        self.released = 0

    def input(self, _: int) -> memoryview:
        return memoryview(self.x).cast("B")

    def output(self, _: int) -> NDArray[np.float32]:
        return self.whole

    def member_output(self, name: str, _: int) -> NDArray[np.float32]:
        return self.said[NAMES.index(name)]


class Members:
    """A fake pipeline with failing or late members, reported as the combiner would."""

    def __init__(self, quorum: int, stages: Sequence[Sequence[str]], away: dict[str, str]) -> None:
        self.config: Any = SimpleNamespace(
            members=[SimpleNamespace(name=name, weight=1.0) for name in NAMES],
            inputs=[TensorSpec(name="x", datatype=Datatype.FP32, shape=(COLUMNS,))],
            outputs=[TensorSpec(name="y", datatype=Datatype.FP32, shape=(CLASSES,))],
            combination=Combination(rule=Rule.SOFT_VOTE, cascade=Document(same_answer="Always", stages=stages)),
            remotes=(),
            serving=SimpleNamespace(
                queue_requests=64, quorum=Quorum(min_members=quorum, deadline_ms=DEADLINE * 1000), timeout_ms=30_000
            ),
        )
        self.max_rows, self.in_flight, self.now = 100, 0, 100.0
        self.away = away
        self.matrices = np.random.default_rng(8).normal(size=(len(NAMES), COLUMNS, CLASSES)) + 2 * np.eye(2, 3)
        self.asked: list[tuple[str, ...]] = []
        self.own: list[Rows] = []

    def time(self) -> float:
        return self.now

    def say(self, member: int, x: NDArray[np.float32]) -> NDArray[np.float32]:
        shares = np.exp(x @ self.matrices[member])
        return (shares / shares.sum(axis=-1, keepdims=True)).astype(np.float32)

    def lease(self, rows: int, shapes: Sequence[tuple[int, ...]]) -> Rows:
        self.own.append(Rows(rows, shapes))
        return self.own[-1]

    def submit(self, lease: Rows, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        assert lease.settled, "a late report would be taken for one of this stage"
        names = options.only or NAMES
        needed = self.config.serving.quorum.min_members if options.min_members is None else options.min_members
        self.asked.append(names)
        lease.whole[...] = 0
        for first, count in options.row_ranges or ((0, lease.rows),):
            rows = slice(first, first + count)
            for name in set(names) - set(self.away):
                lease.said[NAMES.index(name), rows] = said = self.say(NAMES.index(name), lease.x[rows])
                lease.whole[rows] += said / len(NAMES)
        missing = {name: self.away[name] for name in names if name in self.away}
        if not missing:
            done(COMPLETE)
            return
        late = LATE in missing.values()
        lease.settled = not late
        if late:
            self.now += max(0.0, DEADLINE - options.age)
        if len(names) - len(missing) >= needed:
            done(InferenceOutcome(OutcomeKind.PARTIAL, missing))
        else:
            done(InferenceOutcome(OutcomeKind.TIMED_OUT if late else OutcomeKind.MEMBER_FAILED, missing))

    def release(self, lease: Rows) -> None:
        lease.released += 1

    cancel = release


def ask(cascade: CascadePipeline, x: NDArray[np.float32]) -> tuple[InferenceOutcome, NDArray[np.float32]]:
    lease = Rows(len(x), [(COLUMNS,)])
    lease.x[...] = x
    found: list[tuple[InferenceOutcome, NDArray[np.float32]]] = []
    cascade.submit(lease, RequestOptions(), lambda outcome: found.append((outcome, lease.whole.copy())))
    cascade.release(lease)
    assert lease.released == 1
    return found[0]


STAGES = st.permutations(NAMES).flatmap(
    lambda names: st.sampled_from([[names[:1], names[1:3]], [names[:3]], [names[:2], names[2:3], names[3:]]])
)


@given(
    st.integers(0, 10**6),
    st.integers(1, 9),
    st.integers(1, 5),
    STAGES,
    st.dictionaries(st.sampled_from(NAMES), st.sampled_from([FAILED, LATE]), max_size=4),
)
def test_request_succeeds_whenever_quorum_is_available(
    seed: int, rows: int, quorum: int, stages: list[Any], away: dict[str, str]
) -> None:
    """The class comes from the members that responded, and no member is waited for twice."""
    pipeline = Members(quorum, stages, away)
    cascade = CascadePipeline(pipeline, pipeline)
    x = np.random.default_rng(seed).normal(size=(rows, COLUMNS)).astype(np.float32) * 3
    outcome, answers = ask(cascade, x)
    assert pipeline.now <= 100 + DEADLINE + 1e-9
    assert all(lease.released == 1 for lease in pipeline.own)
    assert outcome.answered or len(NAMES) - len(away) < quorum
    if not outcome.answered:
        assert set(outcome.missing) <= set(away)
        return
    present = [name for name in NAMES if name not in away]
    if outcome.missing:
        assert set(outcome.missing) >= set(away) & set().union(*pipeline.asked)
        used = [name for name in NAMES if name not in outcome.missing]
        assert len(used) >= quorum and set(used) <= set(present)
        present = used
    means = np.mean([pipeline.say(NAMES.index(name), x) for name in present], axis=0)
    best = np.sort(means, axis=-1)
    clear = best[:, -1] - best[:, -2] > 1e-4  # the others depend on rounding
    assert (answers.argmax(axis=-1) == means.argmax(axis=-1))[clear].all()


def test_stages_are_bypassed_while_member_is_missing() -> None:
    """This avoids waiting for it before the others; the stages resume one second after it is back."""
    pipeline = Members(3, [["a", "b"], ["c"]], {"b": LATE})
    cascade = CascadePipeline(pipeline, pipeline)
    x = np.zeros((1, COLUMNS), np.float32)
    assert ask(cascade, x)[0].missing == {"b": LATE}
    assert pipeline.asked == [("a", "b"), ("c", "d", "e")]
    for _ in range(5):
        assert ask(cascade, x)[0].missing == {"b": LATE}
    assert pipeline.asked[2:] == [NAMES] * 5
    pipeline.away = {}
    assert ask(cascade, x)[0] is COMPLETE
    pipeline.now += 2
    ask(cascade, x)
    assert pipeline.asked[7:][0] == NAMES and pipeline.asked[8] == ("a", "b")


@pytest.mark.parametrize(("away", "separate_leases"), [(FAILED, 0), (LATE, 1)])
def test_cancellation_also_cancels_fallback(away: str, separate_leases: int) -> None:
    pipeline = Members(4, [["a", "b"], ["c"]], {"b": away})
    cascade = CascadePipeline(pipeline, pipeline)
    lease, answer = Rows(1, [(COLUMNS,)]), pipeline.submit

    def submit(asked: Rows, options: RequestOptions, done: Callable[[InferenceOutcome], None]) -> None:
        if options.only == ("a", "b"):
            answer(asked, options, done)

    pipeline.submit = submit
    cascade.submit(lease, RequestOptions(), lambda _: pytest.fail("nobody waits for it"))
    assert [each.released for each in pipeline.own] == [0] * separate_leases
    cascade.cancel(lease)
    assert [each.released for each in pipeline.own] == [1] * separate_leases
    assert lease.released == 1
