"""Building blocks of the HTML reports, which are single files without scripts or external resources.

The colors match the server's web UI. Text arguments are escaped.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from html import escape
from io import StringIO
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from matplotlib.axes import Axes

PRIMARY, SECONDARY, ACCENT, MUTED = "#1d4e89", "#7fa8cf", "#a8430b", "#52606d"
"""Chart colors. `chart` replaces them with CSS variables, so that they follow dark mode."""
_INK, _GRID = "#1b263b", "#cbd2d9"
_CSS_VARIABLES = {PRIMARY: "fill", SECONDARY: "second", ACCENT: "mark", MUTED: "soft", _INK: "ink", _GRID: "line"}


def html_page(
    title: str, intro: str, sections: Iterable[tuple[str, str]], remarks: Iterable[str] = (), style: str = ""
) -> str:
    """Render a complete page.

    Args:
        sections: The heading and HTML of each section.
        remarks: Notes shown before the sections.
    """
    body = "".join(f"<section><h2>{escape(head)}</h2>{part}</section>" for head, part in sections)
    markup = "".join(f"<p>{escape(remark)}</p>" for remark in remarks)
    return _PAGE.format(title=escape(title), intro=escape(intro), remarks=markup, body=body, style=_STYLE + style)


def figures(entries: Iterable[tuple[str, str, str]]) -> str:
    """Render key figures side by side, each given as (name, value, detail)."""
    parts = (
        f"<div><dt>{escape(name)}</dt><dd>{escape(value)}<small>{escape(more)}</small></dd></div>"
        for name, value, more in entries
    )
    return f"<dl>{''.join(parts)}</dl>"


def table(heads: Sequence[str], lines: Iterable[Sequence[str]], caption: str = "") -> str:
    """Render a table of HTML cells, with row headers in the first column."""
    head = "".join(f'<th scope="col">{escape(name)}</th>' for name in heads)
    body = "".join(
        f'<tr><th scope="row">{first}</th>{"".join(f"<td>{cell}</td>" for cell in rest)}</tr>' for first, *rest in lines
    )
    markup = f"<caption>{escape(caption)}</caption>" if caption else ""
    return _scrollable(
        f"<table>{markup}<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>", caption or heads[0]
    )


def _scrollable(part: str, label: str) -> str:
    """Wrap wide content in a region that scrolls horizontally and is keyboard-accessible."""
    return f'<div class="wide" tabindex="0" role="region" aria-label="{escape(label)}">{part}</div>'


def bar(share: float, text: str) -> str:
    """Render a fraction as a label above a bar."""
    width = f"{100 * min(max(share, 0.0), 1.0):.1f}%"
    return f'{escape(text)}<span class="bar" aria-hidden="true"><i style="width:{width}"></i></span>'


def svg(wide: int, high: int, parts: Iterable[str], label: str, width: int | None = None) -> str:
    """Render an SVG drawing in a scrollable region."""
    return _scrollable(drawing(wide, high, parts, label, width), label)


def drawing(wide: int, high: int, parts: Iterable[str], label: str, width: int | None = None) -> str:
    """Render an SVG that scales up to `width`, and down only while its text stays legible."""
    size = f"max-width:{width or wide}px;min-width:{round(_MIN_SCALE * wide)}px"
    markup = f'role="img" aria-label="{escape(label)}"'
    return f'<svg viewBox="0 0 {wide} {high}" style="{size}" {markup}>{"".join(parts)}</svg>'


def chart(
    label: str,
    draw: Callable[[Axes], None],
    size: tuple[int, int] = (400, 270),
    tooltips: Mapping[str, str] | None = None,
) -> str:
    """Draw a matplotlib chart as inline SVG, with a legend below it if an artist has a label.

    Args:
        label: The accessible name, which must be unique on the page.
        draw: Draws on the axes.
        size: Width and height in pixels. The default width fits a phone, and wider charts scroll.
        tooltips: Texts by the `gid` of an artist.
    """
    from matplotlib import style
    from matplotlib.figure import Figure

    output = StringIO()
    with style.context(["default", _CHART_STYLE | {"svg.hashsalt": label}]), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # the browser renders the text in its own fonts
        figure = Figure(figsize=(size[0] / 72, size[1] / 72), layout="constrained")
        axes = figure.subplots()
        draw(axes)
        if axes.get_legend_handles_labels()[0]:
            figure.legend(loc="outside lower center", ncols=2, frameon=False, columnspacing=1, handletextpad=0.4)
        metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))
        figure.savefig(output, format="svg", transparent=True, metadata=metadata)
    body = output.getvalue().partition("<svg")[2].partition(">")[2].rpartition("</svg>")[0]
    body = re.sub(f": ({'|'.join(_CSS_VARIABLES)})", lambda m: f": var(--{_CSS_VARIABLES[m[1]]},{m[1]})", body)
    body = re.sub(r"(?:'[\w ]+', )+sans-serif", "system-ui, sans-serif", body)
    titles = {gid: f"<title>{escape(text)}</title>" for gid, text in (tooltips or {}).items()}
    body = re.sub(r'<g id="([^"]*)">', lambda m: "<g>" + titles.get(m[1], ""), body)
    return svg(*size, [body], label, width=round(_MAX_SCALE * size[0]))


def round_figure(value: float) -> str:
    """Format a number to three significant digits, with thousands separators: 0.0123, 4.57, 2,000,000."""
    return f"{float(f'{value:.3g}'):,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def natural(name: str) -> list[int | str]:
    """Return a natural sort key, which puts sim2 before sim10."""
    return [int(part) if place % 2 else part for place, part in enumerate(re.split(r"(\d+)", name))]


_MIN_SCALE, _MAX_SCALE = 0.8, 1.3

_CHART_STYLE = {
    "svg.fonttype": "none",
    "text.parse_math": False,
    "font.size": 12,
    "legend.fontsize": 11,
    "axes.grid": True,
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.formatter.useoffset": False,
    "grid.color": _GRID,
    "grid.linewidth": 0.5,
    "axes.edgecolor": MUTED,
    **dict.fromkeys(("text.color", "axes.labelcolor", "xtick.color", "ytick.color"), _INK),
}

_STYLE = """
:root{color-scheme:light dark;--paper:#fff;--ink:#1b263b;--soft:#52606d;--line:#cbd2d9;--fill:#1d4e89;--pale:#e4ecf4;
--second:#7fa8cf;--mark:#a8430b}
@media (prefers-color-scheme:dark){:root{--paper:#12181f;--ink:#e8eef4;--soft:#b3bfca;--line:#3a4653;--fill:#8ec1f5;
--pale:#22303f;--second:#3e6f9e;--mark:#ffb07a}}
body{font:16px/1.45 system-ui,sans-serif;margin:0 auto;padding:1rem;max-width:60rem;background:var(--paper);
color:var(--ink)}
h1{font-size:1.6rem;margin:0;overflow-wrap:anywhere}h2{font-size:1.15rem;margin:1.6rem 0 .5rem}
dl{display:grid;grid-template-columns:repeat(auto-fit,minmax(10rem,1fr));gap:.8rem;margin:1rem 0}
dl div{border-left:3px solid var(--fill);padding-left:.7rem}dt,small{color:var(--soft);font-size:.9rem}
dd{margin:0;font-size:1.3rem;font-variant-numeric:tabular-nums}dd small{display:block}
.wide{overflow-x:auto;position:relative;left:50%;transform:translateX(-50%);width:max-content;min-width:100%;
max-width:calc(100vw - 2rem)}.wide:focus-visible{outline:3px solid var(--fill)}
table{border-collapse:collapse}caption{padding-top:.8rem;text-align:left;color:var(--soft)}
th,td{padding:.3rem .9rem .3rem 0;text-align:left;vertical-align:top;font-weight:normal;
border-bottom:1px solid var(--line);font-variant-numeric:tabular-nums}thead th{color:var(--soft)}
th:first-child{position:sticky;left:0;background:var(--paper);z-index:1}th small{display:block}
@media (min-width:40rem){th small{white-space:nowrap}}
.bar{display:block;height:.45rem;min-width:5rem;background:var(--pale)}
.bar i{display:block;height:100%;background:var(--fill)}
.wide:has(>svg){width:100%}svg{width:100%;display:block}svg text{font-size:12px;fill:var(--ink)}
h1+p{font-size:1.15rem}
"""
_PAGE = """<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width,initial-scale=1">
<title>{title}</title><style>{style}</style></head>
<body><h1>{title}</h1><p>{intro}</p>{remarks}{body}</body></html>
"""
