import math

from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.controller.backoff import Backoff


def test_delay_doubles_until_reset():
    backoff = Backoff(initial=1, maximum=4)
    ends = []
    for _ in range(4):
        backoff.record_failure("x", "no", 100)
        ends.append(backoff.next_due())
    assert ends == [101, 102, 104, 104]

    backoff.reset("x")
    backoff.record_failure("x", "no", 200)
    assert backoff.next_due() == 201


def test_expired_delay_is_due_only_once():
    backoff = Backoff(initial=1)
    backoff.record_failure("x", "no", 10)

    assert backoff.is_waiting("x", 10.5) and backoff.active_errors(10.5) == {"x": "no"}
    backoff.advance(11)
    assert not backoff.is_waiting("x", 11) and backoff.next_due() == math.inf


@given(st.lists(st.tuples(st.sampled_from("ab"), st.floats(0, 100)), min_size=1))
def test_delay_never_exceeds_the_maximum(failures):
    backoff = Backoff(initial=1, maximum=8)
    for key, moment in sorted(failures, key=lambda f: f[1]):
        backoff.record_failure(key, "no", moment)
        assert backoff.is_waiting(key, moment + 0.5) and not backoff.is_waiting(key, moment + 8)
