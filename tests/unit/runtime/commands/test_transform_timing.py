"""The profile of a function is bounded in wall time too, although it measures CPU time."""

from types import SimpleNamespace

import pytest

from ensemble_runtime.commands.profiling import transforms


@pytest.mark.parametrize(("items", "waited_seconds", "most_calls"), [(1, 0.05, 61), (4, 2.0, 4), (128, 2.0, 16)])
def test_function_that_waits_is_not_repeated_for_minutes(monkeypatch, items, waited_seconds, most_calls):
    now = SimpleNamespace(cpu=0.0, wall=0.0)
    monkeypatch.setattr(transforms, "time", SimpleNamespace(process_time=lambda: now.cpu, monotonic=lambda: now.wall))

    def wait_for_a_child():
        now.cpu += 0.001
        now.wall += waited_seconds

    seconds, count = transforms._time_calls([wait_for_a_child] * items, SimpleNamespace(), min_seconds=1.0)

    assert seconds == pytest.approx(0.001)
    assert count <= most_calls
