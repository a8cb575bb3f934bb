"""Draws docs/images/cascades.svg: agreement with the full ensemble against device time."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from cascade import EVALUATED, SUITES, Ensemble
from cascade_members import CLASSES, digits

from ensemble_operator.planner.page_parts import drawing
from ensemble_runtime.config import Combination, Datatype, Rule, TensorSpec
from ensemble_runtime.evaluation.evaluator import EvaluationRequest, evaluate

DRAWING = Path(__file__).parent.parent / "docs" / "images/cascades.svg"
SUITE = SUITES[1]
_WIDE, _HIGH, _LEFT, _BELOW, _ABOVE = 640, 330, 60, 40, 20
_STYLE = """<style>svg{font:13px system-ui,sans-serif;--ink:#1b263b;--soft:#cbd2d9;--fill:#1d4e89;--mark:#a8430b}
@media (prefers-color-scheme:dark){svg{--ink:#e8eef4;--soft:#3a4653;--fill:#8ec1f5;--mark:#ffb07a}}
text{fill:var(--ink)}line{stroke:var(--soft)}polyline{fill:none;stroke-width:2}
.fixed{stroke:var(--fill)}.staged{stroke:var(--mark)}circle.fixed{fill:var(--fill)}circle.staged{fill:var(--mark)}</style>"""

Points = Sequence[tuple[float, float]]
"""Pairs of relative device time and agreement with the full ensemble."""


def draw() -> None:
    """Evaluate the models of one benchmark suite, and write the chart."""
    ensemble = Ensemble.of(SUITE, *digits(EVALUATED, 1, learnt=False))
    with tempfile.TemporaryDirectory() as folder:
        arrays = Path(folder) / "arrays.npz"
        said = ensemble.members.values
        np.savez(arrays, members=said, answers=said.mean(axis=0))
        found = evaluate(
            EvaluationRequest(
                output=TensorSpec(name="y", datatype=Datatype.FP32, shape=(CLASSES,)),
                combination=Combination(rule=Rule.SOFT_VOTE),
                members=tuple(ensemble.costs.values()),
                arrays=arrays,
            )
        )
    DRAWING.write_text(picture(found))


def picture(found: Mapping[str, Any]) -> str:
    """Plot the Pareto frontiers of fixed member subsets and of cascades."""
    whole = found["ensemble"]["secondsPerRow"]
    fixed = [(s["secondsPerRow"] / whole, s["score"]) for s in found["frontier"]]
    staged = [(c["secondsPerRow"] / whole, c["score"]) for c in reversed(found["cascades"])]
    names = [f"{cascade['agreement']:g}" for cascade in reversed(found["cascades"])]
    least = min(score for _, score in (*fixed, *staged))
    most = max(score for _, score in (*fixed, *staged))
    parts = [_STYLE, *_axes(least, most), *_line("fixed", fixed, least, most), *_line("staged", staged, least, most)]
    for name, point in zip(names, staged, strict=True):
        x, y = _place(point, least, most)
        parts.append(f'<text x="{x + 8:.0f}" y="{y + 8:.0f}">{name}</text>')
    legend = {
        "staged": "cascades, by the agreement asked for",
        "fixed": "always the same members",
    }
    for line, (kind, text) in enumerate(legend.items()):
        x, y = _WIDE - 300, _HIGH - _BELOW - 50 + 22 * line
        parts.append(f'<circle class="{kind}" cx="{x}" cy="{y}" r="4"/><text x="{x + 12}" y="{y + 4}">{text}</text>')
    drawn = drawing(
        _WIDE,
        _HIGH,
        parts,
        "Agreement with the whole ensemble against device time, of fixed sets of members and of cascades",
    )
    return drawn.replace("<svg", '<svg xmlns="http://www.w3.org/2000/svg"', 1) + "\n"


def _axes(least: float, most: float) -> Iterator[str]:
    for share in (0.0, 0.25, 0.5, 0.75, 1.0):
        x, y = _place((share, least), least, most)
        yield f'<text x="{x:.0f}" y="{y + 24:.0f}" text-anchor="middle">{share:.0%}</text>'
    for score in np.linspace(least, most, 4).tolist():
        _, y = _place((0, score), least, most)
        yield f'<line x1="{_LEFT}" y1="{y:.0f}" x2="{_WIDE - 20}" y2="{y:.0f}"/>'
        yield f'<text x="{_LEFT - 8}" y="{y + 4:.0f}" text-anchor="end">{score:.1%}</text>'


def _line(kind: str, points: Points, least: float, most: float) -> Iterator[str]:
    places = [_place(point, least, most) for point in points]
    yield f'<polyline class="{kind}" points="{" ".join(f"{x:.1f},{y:.1f}" for x, y in places)}"/>'
    yield from (f'<circle class="{kind}" cx="{x:.1f}" cy="{y:.1f}" r="4"/>' for x, y in places)


def _place(point: tuple[float, float], least: float, most: float) -> tuple[float, float]:
    share, score = point
    height = _HIGH - _BELOW - _ABOVE
    return _LEFT + (_WIDE - _LEFT - 20) * share, _ABOVE + height * (1 - (score - least) / (most - least))


if __name__ == "__main__":
    draw()
