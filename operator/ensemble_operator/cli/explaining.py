"""Plans with their reasons: as tables, as plain data, and as an HTML page."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ensemble_operator.cli.output import format_number, progress, titled_table
from ensemble_operator.cli.pages import save_html
from ensemble_operator.cli.plan_tables import render_plan

if TYPE_CHECKING:
    from rich.console import RenderableType

    from ensemble_operator.planner.explain import Explanation, OneMore
    from ensemble_operator.planner.plan import Plan
    from ensemble_operator.planner.saving import Saving

_MAX_LINES = 24
_REPLAN_SECONDS = 5.0
"""Of planning again with one more device of each type, at the most."""


def explanation_document(plan: Plan) -> dict[str, Any]:
    """The plan and its reasons as plain data; times are shares, rates rows per second."""
    from pydantic.alias_generators import to_camel

    from ensemble_operator.planner.explain import explain

    reasons, gained = explain(plan), _cascade_saving(plan)
    return plan.document() | {
        **({} if gained is None else {"cascade": gained.document()}),
        "explanation": {
            "bottleneck": reasons.bottleneck,
            **{
                name: [{to_camel(key): value for key, value in dataclasses.asdict(item).items()} for item in items]
                for name, items in (("devices", reasons.devices), ("cells", reasons.cells))
            },
        },
    }


def render_explanation(plan: Plan, measured: float | None = None, way_in: str | None = None) -> RenderableType:
    """The plan, what each device is used for, why each worker is where it is, and what one more device would bring.

    `way_in`: what is to be said where the gateways are the bottleneck.
    """
    from rich.console import Group

    from ensemble_operator.planner.explain import explain

    reasons = explain(plan, cells=_MAX_LINES)
    return Group(
        render_plan(plan, measured),
        *([f"{'way in:':<12} {way_in}"] if way_in else []),
        *_saving_lines(_cascade_saving(plan)),
        "",
        *_reason_tables(reasons, len(plan.cells)),
        *_extra_device_lines(_plan_extra_devices(plan)),
    )


def write_plan_html(plan: Plan, file: Path, measured: float | None, change: Mapping[str, int]) -> None:
    """Write one HTML page with all of that, and the throughput against the number of devices."""
    from ensemble_operator.planner.explain import curve, explain, one_more
    from ensemble_operator.planner.render import html

    with progress() as bar:
        bar.add_task("explaining", total=None, detail="planning again with more and with fewer devices")
        gained = _cascade_saving(plan)
        points = curve(plan.problem)
        page = html(plan, explain(plan), one_more(plan), points, measured=measured, change=change, saving=gained)
    save_html(file, page)


def _cascade_saving(plan: Plan) -> Saving | None:
    from ensemble_operator.planner.saving import saving

    until = time.monotonic() + _REPLAN_SECONDS
    return saving(plan, stop=lambda: time.monotonic() > until)


def _saving_lines(saving: Saving | None) -> Iterator[str]:
    """What the cascade gains over none, in line with the plan's other figures."""
    if saving is not None:
        yield f"{'':<12} {saving.told}"


def _reason_tables(reasons: Explanation, workers: int) -> Iterator[RenderableType]:
    from ensemble_operator.planner.page_parts import natural

    ordered = sorted(reasons.devices, key=lambda device: natural(device.name))
    devices = [[d.name, d.type, f"{d.time:.0%}", f"{d.memory_mib:,} of {d.of_mib:,}"] for d in ordered[:_MAX_LINES]]
    yield titled_table("Devices", ["device", "type", "busy", "MiB"], devices, left=2)
    yield from _omitted_lines(len(reasons.devices), "devices")
    by_device = sorted(reasons.cells, key=lambda cell: natural(cell.device))
    cells = [[c.device, c.member, c.reason, str(c.batch_size), format_number(c.rate)] for c in by_device]
    yield titled_table("Why", ["device", "member", "reason", "batch size", "rows/s"], cells, left=3)
    yield from _omitted_lines(workers, "workers")


def _omitted_lines(count: int, what: str) -> Iterator[str]:
    if count > _MAX_LINES:
        yield f"and {count - _MAX_LINES} more {what}; -o json gives them all\n"


def _plan_extra_devices(plan: Plan) -> Sequence[OneMore]:
    from ensemble_operator.planner.explain import one_more

    until = time.monotonic() + _REPLAN_SECONDS
    with progress() as bar:
        bar.add_task("explaining", total=None, detail="planning again with one more device")
        return one_more(plan, stop=lambda: time.monotonic() > until)


def _extra_device_lines(outcomes: Sequence[OneMore]) -> Iterator[str]:
    for more in outcomes:
        yield f"one more {more.type}: {format_number(more.rate)} rows/s, {more.gain - 1:+.1%}"
    if not outcomes:
        yield "one more device: ask with --what-if devices=+1xTYPE"
