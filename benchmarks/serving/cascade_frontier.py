"""Draws docs/images/cascades.svg: agreement with the full ensemble against device time."""

from __future__ import annotations

import tempfile
from pathlib import Path

import numpy as np

from benchmarks.serving.cascade import EVALUATED, SUITES, Ensemble
from benchmarks.serving.cascade_members import CLASSES, digits
from ensemble_runtime.config import Combination, Datatype, Rule, TensorSpec
from ensemblectl.checking.evaluate.analysis import evaluate
from ensemblectl.checking.evaluate.commands import EvaluationRequest
from ensemblectl.checking.evaluate.rendering import frontier_chart

DRAWING = Path(__file__).parents[2] / "docs" / "images/cascades.svg"
SUITE = SUITES[1]


def draw() -> None:
    """Evaluate the models of one benchmark suite, and write the chart."""
    ensemble = Ensemble.of(SUITE, *digits(EVALUATED, 1, learnt=False))
    with tempfile.TemporaryDirectory() as folder:
        arrays = Path(folder) / "arrays.npz"
        outputs = ensemble.members.values
        np.savez(arrays, members=outputs, answers=outputs.mean(axis=0))
        found = evaluate(
            EvaluationRequest(
                output=TensorSpec(name="y", datatype=Datatype.FP32, shape=(CLASSES,)),
                combination=Combination(rule=Rule.SOFT_VOTE),
                members=tuple(ensemble.costs.values()),
                arrays=arrays,
            )
        )
    chart = frontier_chart(found)
    drawing = chart[chart.index("<svg") : chart.index("</svg>")].removeprefix("<svg")
    namespaces = 'xmlns="http://www.w3.org/2000/svg" xmlns:xlink="http://www.w3.org/1999/xlink"'
    DRAWING.write_text(f"<svg {namespaces}{drawing}<style>svg{{background:#fff}}</style></svg>\n")


if __name__ == "__main__":
    draw()
