"""With overlapped transfers, a batch occupies a device only for its longest stage."""

from __future__ import annotations

import pytest

from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import Plan, PlanMember, Problem
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import OutOfMemoryError


def plan(*points: Point, memory: int = 2**30) -> Plan:
    """Plan one member per point on a single device."""
    device = Device("gpu", "here", DeviceKind.SIMULATED, "t", memory)
    members = [PlanMember(f"m{i}", {"t": Profile(f"m{i}", "t", "FP32", (point,))}) for i, point in enumerate(points)]
    return make_plan(Problem((device,), tuple(members)))


@pytest.mark.parametrize(
    ("up", "compute", "down", "rate"), [(0.0, 0.1, 0.0, 80), (0.02, 0.1, 0.03, 80), (0.2, 0.1, 0.0, 40)]
)
def test_rate_is_limited_by_longest_stage(up: float, compute: float, down: float, rate: float) -> None:
    assert plan(Point(8, compute, 1, 0, up, down)).rate == pytest.approx(rate)


def test_colocated_members_share_device_time() -> None:
    assert plan(Point(8, 0.1, 1, 0, 0.05), Point(8, 0.3, 1, 0, 0.1)).rate == pytest.approx(20)


def test_isolated_cells_do_not_overlap_stages() -> None:
    assert plan(Point(8, 0.1, 1, 0, 0.03, 0.07).one_by_one()).rate == pytest.approx(40)


def test_colocated_members_share_one_context() -> None:
    """Two members of 60 bytes, including a context of 20, need 100 bytes."""
    points = [Point(8, 0.1, 60, context_bytes=20)] * 2
    assert plan(*points, memory=100).rate > 0
    with pytest.raises(OutOfMemoryError):
        plan(*points, memory=99)
    with pytest.raises(OutOfMemoryError):
        plan(*(point.one_by_one() for point in points), memory=100)
    with pytest.raises(OutOfMemoryError):
        plan(points[0], Point(8, 0.1, 60), memory=100)  # the second point has no measured context
