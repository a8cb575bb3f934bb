from __future__ import annotations

import io
from collections.abc import Callable
from html.parser import HTMLParser

import pytest
from rich.console import Console

from ensemble_operator.inventory.device import Device
from ensemble_operator.planner import Plan, PlanMember, Problem, curve, one_more, what_if
from ensemble_operator.planner.explain import Explanation, explain_plan
from ensemble_operator.planner.solve import make_plan
from ensemble_operator.profiles.profile import Point, Profile
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.errors import ManifestError
from ensemblectl.util.reports.plan import choose_heat_color, render_plan_html, render_plan_terminal


@pytest.fixture(scope="module")
def plan(draw: Callable[..., Problem]) -> Plan:
    return make_plan(draw(0), evaluations=300)


@pytest.fixture(scope="module")
def explanation(plan: Plan) -> Explanation:
    return explain_plan(plan)


def test_explanation_covers_every_cell_and_device(plan: Plan, explanation: Explanation) -> None:
    assert {(c.device, c.member, c.batch_size) for c in explanation.cells} == {(d.name, m, b) for d, m, b in plan.cells}
    assert all(c.reason for c in explanation.cells)
    assert len(explanation.devices) == len(plan.problem.devices)
    assert all(0 <= d.memory_mib <= d.of_mib for d in explanation.devices)
    for member in plan.problem.members:
        assert sum(c.rate for c in explanation.cells if c.member == member.name) == pytest.approx(plan.rate, rel=1e-6)


@pytest.mark.parametrize(
    ("others", "reason"),
    [([], "only this device"), ([("cpu-2", 2**30)], "has a profile"), ([("cpu-1", 2**20)], "enough free memory")],
)
def test_placement_without_an_alternative_gets_its_real_reason(others: list[tuple[str, int]], reason: str) -> None:
    sizes = [("cpu-1", 2**30), *others]
    devices = tuple(Device(f"cpu{index}", "node", DeviceKind.CPU, *size) for index, size in enumerate(sizes))
    member = PlanMember("a", {"cpu-1": Profile("a" * 64, "cpu-1", "FP32", (Point(1, 0.01, 28 * 2**20),))})

    (cell,) = explain_plan(make_plan(Problem(devices, (member,)))).cells

    assert reason in cell.reason


def test_shadow_prices_sum_to_one(explanation: Explanation) -> None:
    # Doubling every device's time doubles the rate.
    assert sum(d.worth for d in explanation.devices) == pytest.approx(1)


def test_extra_device_never_lowers_rate(plan: Plan) -> None:
    more = one_more(plan, evaluations=100)
    assert {m.type for m in more} == {d.type for d in plan.problem.devices}
    assert all(m.gain >= 1 for m in more)
    assert max(m.gain for m in more) > 1.05


def test_explanation_can_be_truncated(plan: Plan, explanation: Explanation) -> None:
    assert explain_plan(plan, cells=2).cells == explanation.cells[:2]
    polls = iter([False] * 20)
    assert 1 <= len(one_more(plan, stop=lambda: next(polls, True))) < len({d.type for d in plan.problem.devices})


def test_what_if_adds_and_removes_devices(plan: Plan) -> None:
    count = len(plan.problem.devices)
    assert len(what_if(plan.problem, {"fast-40g": 2}).devices) == count + 2
    assert len(what_if(plan.problem, {"fast-40g": -1}).devices) == count - 1
    with pytest.raises(ManifestError, match="type 'fast-41g'"):
        what_if(plan.problem, {"fast-41g": 1})


def test_scaling_curve_is_monotonic(plan: Plan) -> None:
    points = curve(plan.problem, points=4, evaluations=100)
    assert [n for n, _ in points] == sorted({n for n, _ in points})
    assert [r for _, r in points] == sorted(r for _, r in points)


def test_heat_map_shows_every_batch_size(plan: Plan) -> None:
    console = Console(width=200, record=True, file=io.StringIO())
    console.print(render_plan_terminal(plan))
    text = console.export_text()
    for device, _, batch in plan.cells:
        assert any(device.name in line and str(batch) in line for line in text.splitlines())


def test_html_is_well_formed_and_self_contained(plan: Plan, explanation: Explanation) -> None:
    page = render_plan_html(plan, explanation, points=((1, 10.0), (2, 18.0)))
    open_, seen = [], set()

    class Reader(HTMLParser):
        def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            seen.add(tag)
            assert not {"src", "href", "onclick"} & {name for name, _ in attrs}
            if tag != "meta":
                open_.append(tag)

        def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            seen.add(tag)

        def handle_endtag(self, tag: str) -> None:
            assert open_.pop() == tag

    Reader().feed(page)
    assert not open_
    assert {"table", "svg"} <= seen
    assert "script" not in seen
    assert all(member.name in page for member in plan.problem.members)


def test_heat_colors_differ_and_saturate() -> None:
    assert choose_heat_color(0) != choose_heat_color(0.5) != choose_heat_color(1)
    assert choose_heat_color(1) == choose_heat_color(1.4)
