"""Renders a partition schedule as a terminal Gantt chart and as a self-contained HTML report."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from itertools import cycle
from string import ascii_uppercase
from typing import TYPE_CHECKING, Any

from ensemble_operator.planner.page_parts import html_page, svg, table

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderableType


_MIN_COLUMNS, _MAX_COLUMNS = 20, 100
"""Bounds on the width of the time axis, in terminal columns."""
_COLOURS = ("#8db8e0", "#f6b26b", "#93cc88", "#cdaed2", "#f09a9a", "#9ed0cb", "#efd877", "#cfae98")
"""Light enough for dark text."""

_WIDTH, _LANE_HEIGHT, _CHARACTER_WIDTH = 1000, 34, 7.5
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
        from rich.text import Text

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
    from rich.text import Text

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
        (escape(title), f"{point['makespanMs']:.3f}", *_format_memory(point))
        for title, point in [*schedules, ("chosen", report["choice"])]
    ]
    measured = {"measuredMs": "chosen, as measured", "threadsMs": "whole, by threads on both, as measured"}
    lines += [(title, f"{report[key]:.3f}", "", "") for key, title in measured.items() if key in report]
    remarks = [f"{format_gap(report['gap'])}."] if "gap" in report else []
    if report["simulated"]:
        remarks.append(f"{devices[0]} is simulated: its costs were stated, not measured.")
    heads = ["schedule", "ms", f"MiB on {devices[0]}", f"MiB on {devices[1]}"]
    sections = [
        ("What it takes", table(heads, lines)),
        ("Schedule", _schedule_chart(devices, report) + _legend(devices, report)),
        ("Memory on the first device against latency", _memory_chart(report["curve"])),
    ]
    intro = f"{report['objective']}, {report['batchSize']} row(s)"
    return html_page(f"Partition of {name}", intro, sections, remarks, _STYLE)


def _format_memory(point: Mapping[str, Any]) -> tuple[str, str]:
    return f"{point['scarceBytes'] / _MIB:.2f}", f"{point['otherBytes'] / _MIB:.2f}"


def _legend(devices: Sequence[str], report: Mapping[str, Any]) -> str:
    """Render a table of the most expensive operators with their colours."""
    times: dict[str, list[float]] = {}
    for one in report["bars"]:
        times.setdefault(_operator_name(one["name"]), [0.0, 0.0])[one["device"]] += one["endMs"] - one["startMs"]
    longest = sorted(times.items(), key=lambda entry: -sum(entry[1]))
    lines = [
        (f'<i class="swatch" style="background:{_colour(name)}"></i>{escape(name)}', *(f"{ms:.3f}" for ms in spent))
        for name, spent in longest[:_MAX_LEGEND_ROWS]
    ]
    rest = f"<p>and {len(longest) - _MAX_LEGEND_ROWS:,} shorter ones</p>" if len(longest) > _MAX_LEGEND_ROWS else ""
    return table(["operator", *(f"ms on {device}" for device in devices)], lines) + rest


def format_gap(gap: Mapping[str, Any]) -> str:
    """Format a schedule's optimality gap."""
    return f"{gap['fraction']:.2%} above the {'proven best' if gap['proven'] else 'best that was found'}"


def _schedule_chart(devices: Sequence[str], report: Mapping[str, Any]) -> str:
    end = max(report["choice"]["makespanMs"], 1e-9)
    scale = _WIDTH / end
    parts = []
    for device, name in enumerate(devices):
        top = device * 2 * _LANE_HEIGHT
        parts.append(f'<text x="0" y="{top + 11}">{escape(name)}</text>')
        for bar in report["bars"]:
            if bar["device"] == device:
                width = max((bar["endMs"] - bar["startMs"]) * scale, 0.2)
                tooltip = f"{bar['name']}: {bar['startMs']:.3f} to {bar['endMs']:.3f} ms"
                parts.append(
                    f'<rect x="{bar["startMs"] * scale:.2f}" y="{top + 16}" width="{width:.2f}" '
                    f'height="{_LANE_HEIGHT}" fill="{_colour(bar["name"])}"><title>{escape(tooltip)}</title></rect>'
                )
                if width > _CHARACTER_WIDTH * len(bar["name"]):
                    middle = (bar["startMs"] * scale + width / 2, top + 16 + _LANE_HEIGHT / 2 + 4)
                    parts.append(
                        f'<text class="on" x="{middle[0]:.1f}" y="{middle[1]}" text-anchor="middle">'
                        f"{escape(bar['name'])}</text>"
                    )
    for transfer in report["transfers"]:
        ends = (_LANE_HEIGHT + 16, 2 * _LANE_HEIGHT + 16)
        y1, y2 = ends if transfer["from"] == 0 else ends[::-1]
        tooltip = f"{transfer['name']}: {transfer['bytes']:,} bytes"
        parts.append(
            f'<line x1="{transfer["startMs"] * scale:.2f}" y1="{y1}" x2="{transfer["endMs"] * scale:.2f}" y2="{y2}">'
            f"<title>{escape(tooltip)}</title></line>"
        )
    height = 4 * _LANE_HEIGHT + 4
    parts.append(
        f'<text x="0" y="{height}">0</text><text x="{_WIDTH}" y="{height}" text-anchor="end">{end:.3f} ms</text>'
    )
    return svg(_WIDTH, height + 4, parts, "What each device computes when")


def _memory_chart(points: Sequence[Mapping[str, Any]]) -> str:
    """Plot the memory on the first device against the makespan."""
    height, left = 260, 60
    last = max(point["makespanMs"] for point in points)
    most = max(1, *(point["scarceBytes"] for point in points))
    at = [
        (left + (_WIDTH / 2 - left) * p["makespanMs"] / last, height - 30 - (height - 60) * p["scarceBytes"] / most)
        for p in points
    ]
    marks = "".join(
        f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3"><title>{p["makespanMs"]:.3f} ms, {p["scarceBytes"] / _MIB:.2f} MiB'
        "</title></circle>"
        for (x, y), p in zip(at, points, strict=True)
    )
    line = " ".join(f"{x:.1f},{y:.1f}" for x, y in at)
    axes = (
        f'<text x="0" y="34">{most / _MIB:.1f} MiB</text><text x="0" y="{height - 30}">0</text>'
        f'<text x="{_WIDTH / 2}" y="{height - 8}" text-anchor="end">{last:.3f} ms</text>'
    )
    return svg(_WIDTH, height, [f'<polyline points="{line}"/>', marks, axes], "Memory by latency")


_STYLE = """
rect{stroke:var(--paper);stroke-width:.5}line{stroke:var(--ink);stroke-width:.7}svg .on{fill:#1b263b}
.swatch{display:inline-block;width:.9rem;height:.9rem;margin-right:.5rem;vertical-align:-.1rem}
"""
