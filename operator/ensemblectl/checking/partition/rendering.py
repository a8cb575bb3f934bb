"""Renders a partition schedule as terminal tables with a Gantt chart, and as a self-contained HTML report."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from itertools import cycle
from string import ascii_uppercase
from typing import TYPE_CHECKING

from rich.console import Console, ConsoleOptions, Group, RenderableType
from rich.text import Text

from ensemble_operator.profiles.table import MIB
from ensemble_runtime.commands.messages.partition import Interval, OptimalityGap, PartitionReport, ScheduleRecord
from ensemble_runtime.util.formatting import format_number
from ensemblectl.util.reports.html import ACCENT, MUTED, PRIMARY, chart, html_page, round_figure, table
from ensemblectl.util.reports.terminal import titled_table

if TYPE_CHECKING:
    from matplotlib.axes import Axes


_MIN_COLUMNS, _MAX_COLUMNS = 20, 100
"""Bounds on the width of the time axis, in terminal columns."""
_COLOURS = ("#8db8e0", "#f6b26b", "#93cc88", "#cdaed2", "#f09a9a", "#9ed0cb", "#efd877", "#cfae98")
"""Light enough for dark text."""

_MAX_LEGEND_ROWS = 24


def _colour(name: str) -> str:
    """Return the colour of a group; all chunks of an operator share it."""
    return _COLOURS[zlib.crc32(_operator_name(name).encode()) % len(_COLOURS)]


def _operator_name(name: str) -> str:
    """Return the name of the operator that a chunk belongs to."""
    return name.split("/")[0]


def _list_devices(report: PartitionReport) -> list[str]:
    return [f"{device['name']} ({device['type']})" for device in report["devices"]]


def _list_schedules(report: PartitionReport) -> list[tuple[str, ScheduleRecord]]:
    """Return the title and the figures of each feasible single-device baseline, and of the chosen schedule."""
    baselines = zip(_list_devices(report), report["baselines"], strict=True)
    return [*((f"all on {name}", base) for name, base in baselines if base is not None), ("chosen", report["choice"])]


def render_partition(name: str, report: PartitionReport) -> RenderableType:
    """Render the schedule, its baselines, and the trade-off between memory and latency."""
    first, second = _list_devices(report)
    columns = ["schedule", "time steps per chunk", "ms", f"MiB on {first}", f"MiB on {second}"]
    rows = [_schedule_row(title, point) for title, point in _list_schedules(report)]
    remarks = _describe_speedups(report) + ([_format_gap(report["gap"])] if "gap" in report else [])
    curve = [[format_number(p["makespanMs"]), format_number(p["scarceBytes"] / MIB)] for p in report["curve"]]
    parts = [
        titled_table(f"{name}, {report['objective']}, {report['batchSize']} row(s)", columns, rows, left=2),
        Text("; ".join(remarks)),
        Text(),
        GanttChart(report),
        titled_table(f"Memory on {first} against latency", ["ms", "MiB"], curve, left=0),
    ]
    if report["simulated"]:
        parts.append(Text(f"{first} is simulated: its costs are configured, not measured."))
    return Group(*parts)


def _describe_speedups(report: PartitionReport) -> list[str]:
    """Compare the schedule with the faster single device, if either can run the whole model."""
    best = min((base["makespanMs"] for base in report["baselines"] if base is not None), default=None)
    first, second = (device["type"] for device in report["devices"])
    max_speedup = 2 if first == second else math.inf  # operators timed in isolation can be slower

    def speedup(milliseconds: float) -> str:
        assert best is not None
        return f"{min(max_speedup, best / milliseconds):.2f}x"

    remarks = ["the model fits on neither device alone"]
    if best is not None:
        remarks = [f"{speedup(report['choice']['makespanMs'])} of the faster device alone"]
    measured = {
        "measured with this schedule": report.get("measuredMs"),
        "unpartitioned, on both": report.get("threadsMs"),
    }
    for title, milliseconds in measured.items():
        if milliseconds is not None:
            suffix = "" if best is None else f", {speedup(milliseconds)}"
            remarks.append(f"{title}: {format_number(milliseconds)} ms{suffix}")
    return remarks


def _schedule_row(title: str, point: ScheduleRecord) -> list[str]:
    steps = {None: "not split", 0: "split by direction"}.get(point["timeSteps"], str(point["timeSteps"]))
    sizes = (point["makespanMs"], point["scarceBytes"] / MIB, point["otherBytes"] / MIB)
    return [title, steps, *map(format_number, sizes)]


@dataclass(frozen=True, slots=True)
class GanttChart:
    """A chart with one line per device and one for transfers. Without colours, letters identify the operators."""

    report: PartitionReport

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        report = self.report
        end = max(report["choice"]["makespanMs"], 1e-9)
        names = [device["name"] for device in report["devices"]]
        left = max(len("crossing"), *map(len, names))
        width = max(_MIN_COLUMNS, min(_MAX_COLUMNS, options.max_width - left - len("  100%")))
        shown = [
            _operator_name(bar["name"]) for bar in report["bars"] if width * (bar["endMs"] - bar["startMs"]) / end > 1
        ]
        letters = dict(zip(dict.fromkeys(shown), cycle(ascii_uppercase), strict=False))
        plain = console.color_system is None or console.no_color
        marks = letters if plain else {}
        for device, name in enumerate(names):
            bars = [bar for bar in report["bars"] if bar["device"] == device]
            busy = report["choice"]["busyMs"][device] / end
            yield _gantt_line(f"{name:>{left}} ", bars, end, width, marks).append(f" {busy:4.0%}")
        transfers = report["transfers"]
        yield _gantt_line(f"{'crossing':>{left}} ", transfers, end, width, {}).append(f" {len(transfers)}")
        yield Text(f"{'':>{left}} {'0':<{width // 2}}{f'{format_number(end)} ms':>{width - width // 2}}", style="dim")
        legend = Text(f"{'':>{left}} ")
        for name, letter in letters.items():
            legend.append(f"{letter if plain else '■'} ", style=_colour(name)).append(f"{name}  ")
        yield legend


def _gantt_line(label: str, bars: Sequence[Interval], end: float, width: int, marks: Mapping[str, str]) -> Text:
    """Render one line. Each character shows its dominant operator; a half block marks the start of a bar."""
    cells: list[tuple[float, str, bool]] = [(0.0, "", False)] * width
    for bar in bars:
        start, stop = width * bar["startMs"] / end, width * bar["endMs"] / end
        for cell in range(int(start), min(width, int(stop) + 1)):
            part = min(stop, cell + 1) - max(start, cell)
            if part > cells[cell][0]:
                cells[cell] = (part, _operator_name(bar["name"]), cell == int(start))
    line = Text(label)
    for part, name, first in cells:
        block = " " if part <= 0 else "▐" if first else marks.get(name, "█")
        line.append(block, style=_colour(name) if name else "dim")
    return line


def render_partition_html(name: str, report: PartitionReport) -> str:
    """Render a schedule as HTML."""
    devices = _list_devices(report)
    lines = [
        (escape(title), round_figure(point["makespanMs"]), *_format_memory(point))
        for title, point in _list_schedules(report)
    ]
    measured = {
        "chosen (measured)": report.get("measuredMs"),
        "unpartitioned, threads on both (measured)": report.get("threadsMs"),
    }
    lines += [(title, round_figure(time), "", "") for title, time in measured.items() if time is not None]
    remarks = [f"The schedule is {_format_gap(report['gap'])}."] if "gap" in report else []
    if report["simulated"]:
        remarks.append(f"{devices[0]} is simulated: its costs are declared, not measured.")
    heads = ["schedule", "latency (ms)", f"MiB on {devices[0]}", f"MiB on {devices[1]}"]
    sections = [
        ("Latency and memory", table(heads, lines)),
        ("Schedule", _schedule_chart(devices, report) + _legend(devices, report)),
        ("Trade-off between memory and latency", _memory_chart(devices[0], report)),
    ]
    intro = (
        f"The chosen schedule takes a predicted {round_figure(report['choice']['makespanMs'])} ms at batch size "
        f"{report['batchSize']} and uses {_format_memory(report['choice'])[0]} MiB on {devices[0]} "
        f"(objective: {report['objective']})."
    )
    return html_page(f"Partition of {name}", intro, sections, remarks, _STYLE)


def _format_memory(point: ScheduleRecord) -> tuple[str, str]:
    return round_figure(point["scarceBytes"] / MIB), round_figure(point["otherBytes"] / MIB)


def _legend(devices: Sequence[str], report: PartitionReport) -> str:
    """Render a table of the most expensive operators with their colours."""
    times: dict[str, list[float]] = {}
    for one in report["bars"]:
        times.setdefault(_operator_name(one["name"]), [0.0, 0.0])[one["device"]] += one["endMs"] - one["startMs"]
    longest = sorted(times.items(), key=lambda entry: -sum(entry[1]))
    lines = [
        (f'<i class="swatch" style="background:{_colour(name)}"></i>{escape(name)}', *map(round_figure, spent))
        for name, spent in longest[:_MAX_LEGEND_ROWS]
    ]
    rest = f"<p>and {len(longest) - _MAX_LEGEND_ROWS:,} faster operators</p>" if len(longest) > _MAX_LEGEND_ROWS else ""
    return table(["operator", *(f"ms on {device}" for device in devices)], lines) + rest


def _format_gap(gap: OptimalityGap) -> str:
    """Format a schedule's optimality gap."""
    return f"{gap['fraction']:.2%} above the {'proven best' if gap['proven'] else 'best that was found'}"


def _schedule_chart(devices: Sequence[str], report: PartitionReport) -> str:
    bars, transfers = report["bars"], report["transfers"]

    def draw(axes: Axes) -> None:
        for i, bar in enumerate(bars):
            width, colour = bar["endMs"] - bar["startMs"], _colour(bar["name"])
            axes.barh(bar["device"], width, 0.6, bar["startMs"], color=colour, ec=MUTED, lw=0.3, gid=f"bar{i}")
        for i, transfer in enumerate(transfers):
            lanes = (0.3, 0.7) if transfer["from"] == 0 else (0.7, 0.3)
            times, label = (transfer["startMs"], transfer["endMs"]), None if i else "tensor transfer"
            axes.plot(times, lanes, color=ACCENT, lw=1, label=label, gid=f"transfer{i}")
        axes.set_yticks(range(len(devices)), [device["name"] for device in report["devices"]])
        axes.set(xlabel="Time (ms)", xlim=(0, max(report["choice"]["makespanMs"], 1e-9)), ylim=(1.5, -0.5))
        axes.yaxis.grid(visible=False)

    tooltips = {}
    for i, bar in enumerate(bars):
        tooltips[f"bar{i}"] = f"{bar['name']}: {format_number(bar['startMs'])} to {format_number(bar['endMs'])} ms"
    tooltips |= {f"transfer{i}": f"{t['name']}: {t['bytes']:,} bytes" for i, t in enumerate(transfers)}
    return chart("Operators on each device over time", draw, (700, 200), tooltips)


def _memory_chart(device: str, report: PartitionReport) -> str:
    """Plot the memory on the first device against the makespan."""

    def draw(axes: Axes) -> None:
        for points, marker, colour, label in (
            (report["curve"], "o-", PRIMARY, "Pareto frontier"),
            ([report["choice"]], "D", ACCENT, "chosen schedule"),
        ):
            latencies, sizes = [p["makespanMs"] for p in points], [p["scarceBytes"] / MIB for p in points]
            axes.plot(latencies, sizes, marker, color=colour, label=label)
        axes.set(xlabel="Latency (ms)", ylabel=f"Memory on {report['devices'][0]['name']} (MiB)")
        axes.locator_params(nbins=5)

    return chart(f"Memory on {device} by latency", draw)


_STYLE = ".swatch{display:inline-block;width:.9rem;height:.9rem;margin-right:.5rem;vertical-align:-.1rem}"
