"""Throughput and latency of eight digit classifiers, with and without a cascade."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import onnxruntime
import requests
from numpy.typing import NDArray
from scipy.stats import binomtest
from torch import nn

from benchmarks.harness.common import Effort, Report, alternate, main, progress, ratio
from benchmarks.harness.configurations import everywhere
from benchmarks.harness.load import Target, infer, wrk
from benchmarks.harness.paced import latencies
from benchmarks.harness.serving import runtime
from benchmarks.serving.cascade_members import SIDE, Labels, Rows, convolutional, dense, digits, train
from ensemble_runtime.config import Cascade, Combination, Datatype, Hosting, Rule, RuntimeConfig, SameAnswer, TensorSpec
from ensemble_runtime.config.combining.combination import default_stages
from ensemble_runtime.models.evaluation.selection import MemberPredictions
from ensemblectl.checking.evaluate.cascade_fitting import CascadeFitter
from ensemblectl.checking.evaluate.commands import EvaluatedMember
from ensemblectl.checking.tuning.configurations import Configuration, MemberOption

INPUT = TensorSpec(name="x", datatype=Datatype.FP32, shape=(SIDE * SIDE,))
MODELS = Path(__file__).parents[1] / "build" / "cascade"
"""Cache of the trained models."""
AGREEMENT = 0.995
EVALUATED, ASKED = 4000, 4000
"""Numbers of rows for tuning the thresholds and for scoring the predictions."""
ROWS, CONNECTIONS = 32, 64
SIZES = (64, 256)
"""Candidate batch sizes; each variant is measured at its best one."""
BRIEF = 1.5
"""Duration in seconds of a run that selects the batch size."""
LOADS = (0.5, 0.9)
"""Loads, as fractions of the throughput without a cascade."""
CHANCE = 0.025
"""One-sided significance level for a loss of accuracy."""


@dataclass(frozen=True)
class Suite:
    """Eight models of one family."""

    name: str
    net: Callable[[int], nn.Sequential]
    widths: Sequence[int]


SUITES = (
    Suite("convolutional, equal size", convolutional, [32] * 8),
    Suite("convolutional, small to large", convolutional, [5, 12, 16, 20, 28, 40, 56, 76]),
    Suite("dense, equal size", dense, [1024] * 8),
    Suite("dense, small to large", dense, [256, 336, 448, 600, 792, 1056, 1392, 1824]),
)


@dataclass(frozen=True)
class Ensemble:
    """Model files, their costs, and their outputs on the tuning rows."""

    paths: Sequence[Path]
    costs: Mapping[str, EvaluatedMember]
    members: MemberPredictions
    labels: Labels

    @staticmethod
    def of(suite: Suite, rows: Rows, labels: Labels) -> Ensemble:
        """Train the models unless they are cached, and run them on the rows."""
        MODELS.mkdir(parents=True, exist_ok=True)
        paths = [MODELS / f"m{i}-{suite.net.__name__[:4]}-{width}.onnx" for i, width in enumerate(suite.widths)]
        for seed, (path, width) in enumerate(zip(paths, suite.widths, strict=True)):
            if not path.exists():
                progress(f"training {path.stem}")
                train(suite.net(width), path, seed)
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        options.log_severity_level = 3
        nets = {path.stem: onnxruntime.InferenceSession(path, options) for path in paths}
        outputs = np.stack(
            [np.concatenate([net.run(None, {"x": rows[i : i + 500]})[0] for i in range(0, len(rows), 500)])
             for net in nets.values()]
        )  # fmt: skip
        size = min(SIZES)
        costs = {
            name: EvaluatedMember(
                name=name, seconds=_seconds(net, rows[:size]) / size, batch_seconds=_seconds(net, rows[:1]),
                batch_size=size,
            )
            for name, net in nets.items()
        }  # fmt: skip
        return Ensemble(
            paths, costs, MemberPredictions(outputs, (1.0,) * len(paths), Combination(rule=Rule.SOFT_VOTE)), labels
        )

    def always(self) -> Cascade:
        """Return a cascade that never changes the predicted class."""
        seconds = {name: cost.seconds for name, cost in self.costs.items()}
        stages = default_stages(Rule.SOFT_VOTE, dict.fromkeys(seconds, 1.0), seconds)
        return Cascade(same_answer=SameAnswer.ALWAYS, stages=stages)

    def found(self, agreement: float) -> Configuration:
        """Tune a cascade as `ensemblectl evaluate --labels` would."""
        options = [
            MemberOption(cost.seconds, [values], cost.batch_seconds, cost.batch_size)
            for cost, values in zip(self.costs.values(), self.members.values, strict=True)
        ]
        fitter = CascadeFitter(self.served(None, min(SIZES)), options, self.labels, agreement)
        return fitter.fit(agreement, keeps_accuracy=True)

    def agreeing(self) -> Cascade:
        """Return the cascade for the target agreement."""
        found, names = self.found(AGREEMENT), list(self.costs)
        stages = tuple(tuple(names[member] for member in stage) for stage in found.stages)
        of = found.certainty
        return Cascade(agreement=AGREEMENT, stages=stages, thresholds=found.thresholds, thresholds_of=of)

    def served(self, cascade: Cascade | None, size: int) -> RuntimeConfig:
        """Return the runtime configuration with this cascade and batch size."""
        plain = everywhere("digits", self.paths, INPUT, Hosting.PER_CELL, [size] * len(self.paths))
        return plain.model_copy(update={"combination": Combination(rule=Rule.SOFT_VOTE, cascade=cascade)})


def benchmark(effort: Effort) -> Report:
    """Measure requests/s and latency with and without cascades, in alternating rounds."""
    known = digits(EVALUATED, 1, learnt=False)
    images, labels = digits(ASKED, 2, learnt=False)
    rows = [line for suite in SUITES for line in compared(suite, Ensemble.of(suite, *known), images, labels, effort)]
    method = (
        "Eight networks are each trained on a sample of 1,000 of scikit-learn's digits, with rotation, shifts and "
        "noise, and combined by SoftVote. Every member runs on every core, and each variant uses its best batch size "
        f"({' or '.join(map(str, SIZES))}). Thresholds are fitted on {EVALUATED:,} labelled rows of other digits, and "
        f'classes are compared on {ASKED:,} more. Accuracy is "within chance" if an exact paired test finds no loss. '
        f"Requests have {ROWS} rows and use {CONNECTIONS} connections; the figures are medians of {effort.rounds} "
        f"alternating runs of {effort.seconds:g} s. The p99 latency is in ms, for random arrivals at 50% and 90% of "
        "the throughput without a cascade."
    )
    header = ["members", "µs per row", "cascade", "batch size", "requests/s", "speed-up"]
    header += ["members per row", "same class", "accuracy", *(f"p99 at {load:.0%}" for load in LOADS)]
    return Report(method, header, rows)


def compared(suite: Suite, ensemble: Ensemble, images: Rows, labels: Labels, effort: Effort) -> list[list[str]]:
    """Return one table row each for no cascade, `sameAnswer` and `agreement`."""
    cascades = {"none": None, "sameAnswer: Always": ensemble.always(), f"agreement: {AGREEMENT}": ensemble.agreeing()}
    with ExitStack() as stack:
        best = {side: at_best_size(stack, ensemble, one, images[:ROWS]) for side, one in cascades.items()}
        bases = {side: base for side, (base, _) in best.items()}
        begun = {side: rows_computed(base) for side, base in bases.items()}
        classes = {side: predicted(base, images) for side, base in bases.items()}
        asked = {side: (rows_computed(base) - begun[side]) / len(images) for side, base in bases.items()}
        loads = {side: infer(base, "digits", images[:ROWS]) for side, base in bases.items()}
        sides = {side: partial(requests_per_second, load, effort.seconds) for side, load in loads.items()}
        rates = alternate(sides, effort.rounds)
        paces = [share * median(rates["none"]) for share in LOADS]
        tails = {side: [tail(load, pace, effort.seconds) for pace in paces] for side, load in loads.items()}
    seconds = [cost.seconds * 1e6 for cost in ensemble.costs.values()]
    lines = []
    for side in cascades:
        gain, whole = ratio(rates[side], rates["none"]), side == "none"
        lines.append([
            suite.name,
            f"{min(seconds):.0f} to {max(seconds):.0f}",
            side,
            str(best[side][1]),
            f"{median(rates[side]):.0f}",
            "" if whole else f"{gain:.2f}",
            f"{asked[side]:.1f} of {len(seconds)}",
            f"{(classes[side] == classes['none']).mean():.2%}",
            f"{(classes[side] == labels).mean():.1%}" + ("" if whole else f" ({paired(classes, side, labels)})"),
            *(f"{own:.0f}" for own in tails[side]),
        ])  # fmt: skip
    return lines


def at_best_size(stack: ExitStack, ensemble: Ensemble, cascade: Cascade | None, rows: Rows) -> tuple[str, int]:
    """Serve at the batch size with the highest throughput, and return the address and that size."""
    servers, loads, bases = {}, {}, {}
    for size in SIZES:
        servers[size] = stack.enter_context(ExitStack())
        bases[size], _ = servers[size].enter_context(runtime(ensemble.served(cascade, size)))
        loads[f"{size}"] = partial(requests_per_second, infer(bases[size], "digits", rows), BRIEF)
    rates = alternate(loads, 2)  # two rounds, so that transient noise does not decide
    best = max(SIZES, key=lambda size: max(rates[f"{size}"]))
    for other in set(SIZES) - {best}:
        servers[other].close()
    return bases[best], best


def paired(classes: Mapping[str, Labels], side: str, labels: Labels) -> str:
    """Report whether a variant is significantly less accurate than the full ensemble."""
    own, whole = classes[side] == labels, classes["none"] == labels
    changed = max(1, int((own != whole).sum()))
    chance = binomtest(int((whole & ~own).sum()), changed, alternative="greater").pvalue
    return "within chance" if chance > CHANCE else "lower"


def requests_per_second(target: Target, seconds: float) -> float:
    """Measure the steady-state request rate."""
    return wrk(target, CONNECTIONS, seconds, warm=1).per_second


def tail(target: Target, per_second: float, seconds: float) -> float:
    """Measure the p99 latency in milliseconds."""
    return float(np.quantile(asyncio.run(latencies(target, per_second, seconds)), 0.99)) * 1e3


def predicted(base: str, images: Rows) -> NDArray[np.int64]:
    """Return the predicted class of each row."""
    found = []
    for first in range(0, len(images), ROWS):
        part = images[first : first + ROWS]
        tensor = {"name": "x", "datatype": "FP32", "shape": list(part.shape), "data": part.ravel().tolist()}
        answer = requests.post(f"{base}/v2/models/digits/infer", json={"inputs": [tensor]}, timeout=60).json()
        found.append(np.reshape(answer["outputs"][0]["data"], (len(part), -1)).argmax(axis=1))
    return np.concatenate(found)


def rows_computed(base: str) -> int:
    """Return the total number of rows that the members have computed."""
    cells = requests.get(f"{base}/v2/models/stats", timeout=60).json()["model_stats"][0]["cells"]
    return sum(cell["inference_count"] for cell in cells)


def _seconds(net: onnxruntime.InferenceSession, rows: Rows) -> float:
    """Measure the CPU seconds per batch."""
    found = []
    for _ in range(7):
        begun = time.process_time()
        for _ in range(4):
            net.run(None, {"x": rows})
        found.append((time.process_time() - begun) / 4)
    return min(found)


if __name__ == "__main__":
    main(benchmark, seconds=6)
