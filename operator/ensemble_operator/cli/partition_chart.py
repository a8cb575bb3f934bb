"""The schedule of a partition as bars in a terminal: a line a device, one for what crosses."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from string import ascii_uppercase
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderableType

_MIN_COLUMNS, _MAX_COLUMNS = 20, 100
"""Columns of the terminal for the axis of time."""
_COLOURS = ("#8db8e0", "#f6b26b", "#93cc88", "#cdaed2", "#f09a9a", "#9ed0cb", "#efd877", "#cfae98")
"""Dark text is legible on each."""


def _colour(name: str) -> str:
    """The colour of a group: the same for all chunks of an operator."""
    return _COLOURS[zlib.crc32(_operator_name(name).encode()) % len(_COLOURS)]


def _operator_name(name: str) -> str:
    """The operator that a group is a chunk of."""
    return name.split("/")[0]


def render_gantt(found: Mapping[str, Any]) -> RenderableType:
    """Bars of both devices and of what crosses, over one axis of time."""
    return _Gantt(found)


@dataclass(frozen=True, slots=True)
class _Gantt:
    """A chart as wide as its terminal; without colours, letters tell the operators."""

    found: Mapping[str, Any]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        from rich.text import Text

        found = self.found
        end = max(found["choice"]["makespanMs"], 1e-9)
        names = [device["name"] for device in found["devices"]]
        left = max(len("crossing"), *map(len, names))
        width = max(_MIN_COLUMNS, min(_MAX_COLUMNS, options.max_width - left - len("  100%")))
        shown = [
            _operator_name(bar["name"]) for bar in found["bars"] if width * (bar["endMs"] - bar["startMs"]) / end > 1
        ]
        letters = dict(zip(dict.fromkeys(shown), cycle(ascii_uppercase), strict=False))
        plain = console.color_system is None or console.no_color
        marks = letters if plain else {}
        for device, name in enumerate(names):
            bars = [bar for bar in found["bars"] if bar["device"] == device]
            busy = found["choice"]["busyMs"][device] / end
            yield _gantt_line(f"{name:>{left}} ", bars, end, width, marks).append(f" {busy:4.0%}")
        crossing = [{"name": "", **transfer} for transfer in found["transfers"]]
        yield _gantt_line(f"{'crossing':>{left}} ", crossing, end, width, {}).append(f" {len(crossing)}")
        yield Text(f"{'':>{left}} {'0':<{width // 2}}{f'{end:.3g} ms':>{width - width // 2}}", style="dim")
        legend = Text(f"{'':>{left}} ")
        for name, letter in letters.items():
            legend.append(f"{letter if plain else '■'} ", style=_colour(name)).append(f"{name}  ")
        yield legend


def _gantt_line(head: str, bars: Sequence[Mapping[str, Any]], end: float, width: int, marks: Mapping[str, str]) -> Any:
    """Each cell shows what takes most of its time; the first cell of a bar is a thinner block, so that bars part."""
    from rich.text import Text

    cells: list[tuple[float, str, bool]] = [(0.0, "", False)] * width
    for bar in bars:
        start, stop = width * bar["startMs"] / end, width * bar["endMs"] / end
        for cell in range(int(start), min(width, int(stop) + 1)):
            part = min(stop, cell + 1) - max(start, cell)
            if part > cells[cell][0]:
                cells[cell] = (part, _operator_name(bar["name"]), cell == int(start))
    line = Text(head)
    for part, name, first in cells:
        block = " " if part <= 0 else "▐" if first else marks.get(name, "█")
        line.append(block, style=_colour(name) if name else "dim")
    return line
