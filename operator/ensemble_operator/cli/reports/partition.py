"""Renders a partition schedule as a terminal Gantt chart and as a self-contained HTML report."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from itertools import cycle
from string import ascii_uppercase
from typing import TYPE_CHECKING, Any

from rich.console import Console, ConsoleOptions, RenderableType
from rich.text import Text

from ensemble_operator.planner.page_parts import ACCENT, MUTED, PRIMARY, chart, html_page, round_figure, table

if TYPE_CHECKING:
    from matplotlib.axes import Axes


_MIN_COLUMNS, _MAX_COLUMNS = 20, 100
"""Bounds on the width of the time axis, in terminal columns."""
_COLOURS = ("#8db8e0", "#f6b26b", "#93cc88", "#cdaed2", "#f09a9a", "#9ed0cb", "#efd877", "#cfae98")
"""Light enough for dark text."""

_MAX_LEGEND_ROWS = 24
_MIB = 2**20


def _colour(name: str) -> str:
    """Return the colour of a group; all chunks of an operator share it."""
    return _COLOURS[zlib.crc32(_operator_name(name).encode()) % len(_COLOURS)]


def _operator_name(name: str) -> str:
    """Return the name of the operator that a chunk belongs to."""
    return name.split("/")[0]


def render_gantt(report: Mapping[str, Any]) -> RenderableType:
    """Render a Gantt chart with one line per device and one for transfers."""
    return _Gantt(report)


@dataclass(frozen=True, slots=True)
class _Gantt:
    """A Gantt chart that adapts to the terminal width; without colours, letters identify the operators."""

    report: Mapping[str, Any]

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
        transfers = [{"name": "", **transfer} for transfer in report["transfers"]]
        yield _gantt_line(f"{'crossing':>{left}} ", transfers, end, width, {}).append(f" {len(transfers)}")
        yield Text(f"{'':>{left}} {'0':<{width // 2}}{f'{end:.3g} ms':>{width - width // 2}}", style="dim")
        legend = Text(f"{'':>{left}} ")
        for name, letter in letters.items():
            legend.append(f"{letter if plain else '■'} ", style=_colour(name)).append(f"{name}  ")
        yield legend


def _gantt_line(label: str, bars: Sequence[Mapping[str, Any]], end: float, width: int, marks: Mapping[str, str]) -> Any:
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


def render_partition_html(name: str, report: Mapping[str, Any]) -> str:
    """Render a schedule as HTML."""
    devices = [f"{device['name']} ({device['type']})" for device in report["devices"]]
    schedules = [
        (f"all on {device}", base)
        for device, base in zip(devices, report["baselines"], strict=True)
        if base is not None
    ]
    lines = [
        (escape(title), round_figure(point["makespanMs"]), *_format_memory(point))
        for title, point in [*schedules, ("chosen", report["choice"])]
    ]
    measured = {"measuredMs": "chosen (measured)", "threadsMs": "unpartitioned, threads on both (measured)"}
    lines += [(title, round_figure(report[key]), "", "") for key, title in measured.items() if key in report]
    remarks = [f"The schedule is {format_gap(report['gap'])}."] if "gap" in report else []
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


def _format_memory(point: Mapping[str, Any]) -> tuple[str, str]:
    return round_figure(point["scarceBytes"] / _MIB), round_figure(point["otherBytes"] / _MIB)


def _legend(devices: Sequence[str], report: Mapping[str, Any]) -> str:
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


def format_gap(gap: Mapping[str, Any]) -> str:
    """Format a schedule's optimality gap."""
    return f"{gap['fraction']:.2%} above the {'proven best' if gap['proven'] else 'best that was found'}"


def _schedule_chart(devices: Sequence[str], report: Mapping[str, Any]) -> str:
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

    tooltips = {f"bar{i}": f"{b['name']}: {b['startMs']:.3g} to {b['endMs']:.3g} ms" for i, b in enumerate(bars)}
    tooltips |= {f"transfer{i}": f"{t['name']}: {t['bytes']:,} bytes" for i, t in enumerate(transfers)}
    return chart("Operators on each device over time", draw, (700, 200), tooltips)


def _memory_chart(device: str, report: Mapping[str, Any]) -> str:
    """Plot the memory on the first device against the makespan."""

    def draw(axes: Axes) -> None:
        for points, marker, colour, label in (
            (report["curve"], "o-", PRIMARY, "Pareto frontier"),
            ([report["choice"]], "D", ACCENT, "chosen schedule"),
        ):
            latencies, sizes = [p["makespanMs"] for p in points], [p["scarceBytes"] / _MIB for p in points]
            axes.plot(latencies, sizes, marker, color=colour, label=label)
        axes.set(xlabel="Latency (ms)", ylabel=f"Memory on {report['devices'][0]['name']} (MiB)")
        axes.locator_params(nbins=5)

    return chart(f"Memory on {device} by latency", draw)


_STYLE = ".swatch{display:inline-block;width:.9rem;height:.9rem;margin-right:.5rem;vertical-align:-.1rem}"
