"""What a cascade saves: eight nets that have learnt digits, asked all of every row, or only those that a row needs."""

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
from cascade_members import SIDE, Labels, Rows, convolutional, dense, digits, train
from common import Effort, Report, alternate, main, progress, ratio, verdict
from configurations import everywhere
from load import Target, infer, wrk
from numpy.typing import NDArray
from paced import latencies
from serving import runtime
from torch import nn

from ensemble_runtime.config import Cascade, Combination, Datatype, Hosting, Rule, RuntimeConfig, SameAnswer, TensorSpec
from ensemble_runtime.config.combination import default_stages
from ensemble_runtime.evaluation.cascade_search import CalibratedCascade, find_thresholds, loss_p_value
from ensemble_runtime.evaluation.evaluator import EvaluatedMember
from ensemble_runtime.evaluation.selection import MemberOutputs

INPUT = TensorSpec(name="x", datatype=Datatype.FP32, shape=(SIDE * SIDE,))
MODELS = Path(__file__).parent / "build" / "cascade"
"""Nets stay there once they have learnt."""
AGREEMENT = 0.995
EVALUATED, ASKED = 4000, 4000
"""Rows that thresholds are found from, and rows that the answers are judged by."""
ROWS, CONNECTIONS = 32, 64
SIZES = (64, 256)
"""Of batches: each side is measured at the one that suits it best."""
BRIEF = 1.5
"""Seconds of a run that finds it."""
LOADS = {0.5: 1.3, 0.9: 1.0}
"""Of what the ensemble without a cascade can do, where latency is measured: how many times its p99 is allowed."""
CHANCE = 0.025
"""Of a loss of accuracy, on either side: answers are as right within chance where theirs is larger."""


@dataclass(frozen=True)
class Suite:
    """Eight nets of a kind, and how many times the requests/s are asked for."""

    name: str
    net: Callable[[int], nn.Sequential]
    widths: Sequence[int]
    always: float
    agreeing: float


SUITES = (
    Suite("convolutional, alike", convolutional, [32] * 8, 1.4, 2.2),
    Suite("convolutional, small to large", convolutional, [5, 12, 16, 20, 28, 40, 56, 76], 3.0, 5.0),
    Suite("dense, alike", dense, [1024] * 8, 1.4, 2.2),
    Suite("dense, small to large", dense, [256, 336, 448, 600, 792, 1056, 1392, 1824], 3.0, 5.0),
)


@dataclass(frozen=True)
class Ensemble:
    """Nets as they are served, what each takes, and what they say of the rows that thresholds are found from."""

    paths: Sequence[Path]
    costs: Mapping[str, EvaluatedMember]
    members: MemberOutputs
    labels: Labels

    @staticmethod
    def of(suite: Suite, rows: Rows, labels: Labels) -> Ensemble:
        """Have the nets learn, if they have not, and ask them."""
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
        said = np.stack(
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
            paths, costs, MemberOutputs(said, (1.0,) * len(paths), Combination(rule=Rule.SOFT_VOTE)), labels
        )

    def always(self) -> Cascade:
        """Stages of a cascade that changes no class."""
        seconds = {name: cost.seconds for name, cost in self.costs.items()}
        stages = default_stages(Rule.SOFT_VOTE, dict.fromkeys(seconds, 1.0), seconds)
        return Cascade(same_answer=SameAnswer.ALWAYS, stages=stages)

    def found(self, agreement: float) -> CalibratedCascade:
        """What `ensemblectl evaluate --labels` would find."""
        costs = [cost.cost for cost in self.costs.values()]
        found = find_thresholds(self.members, costs, agreement, truth=self.labels)
        assert found is not None  # there are enough rows
        return found

    def agreeing(self) -> Cascade:
        """The cascade for the agreement."""
        found, names = self.found(AGREEMENT), list(self.costs)
        stages = tuple(tuple(names[member] for member in stage) for stage in found.stages)
        of = found.certainty
        return Cascade(agreement=AGREEMENT, stages=stages, thresholds=found.thresholds, thresholds_of=of)

    def served(self, cascade: Cascade | None, size: int) -> RuntimeConfig:
        """The ensemble with its rule, and batches of so many rows."""
        plain = everywhere("digits", self.paths, INPUT, Hosting.PER_CELL, [size] * len(self.paths))
        return plain.model_copy(update={"combination": Combination(rule=Rule.SOFT_VOTE, cascade=cascade)})


def benchmark(effort: Effort) -> Report:
    """Requests/s and latency with and without cascades, in turn."""
    known = digits(EVALUATED, 1, learnt=False)
    images, labels = digits(ASKED, 2, learnt=False)
    rows = [line for suite in SUITES for line in compared(suite, Ensemble.of(suite, *known), images, labels, effort)]
    method = (
        f"Eight nets, each trained on a sample of 1,000 of scikit-learn's digits, turned, moved and noisy; SoftVote, "
        f"every member on every core, each side at its best batch size ({' or '.join(map(str, SIZES))}). "
        f"Thresholds from {EVALUATED:,} labelled rows of other digits, classes by "
        f"{ASKED:,} more; accuracy is within chance where an exact paired test finds no loss. "
        f"{ROWS} rows a request, {CONNECTIONS} connections; medians of {effort.rounds} alternating runs of "
        f"{effort.seconds:g} s. p99 in ms, of requests that arrive at random at a part of the rate that the ensemble "
        "reaches when all members are asked; what is allowed is a multiple of what these take."
    )
    header = ["members", "µs a row", "asked", "batch size", "requests/s", "times"]
    header += ["members a row", "same class", "accuracy", *(f"p99 at {load:.0%}" for load in LOADS)]
    return Report(method, header, rows)


def compared(suite: Suite, ensemble: Ensemble, images: Rows, labels: Labels, effort: Effort) -> list[list[str]]:
    """A line for all members, for the same answer, and for the agreement."""
    cascades = {"all": None, "sameAnswer: Always": ensemble.always(), f"agreement: {AGREEMENT}": ensemble.agreeing()}
    targets = dict(zip(cascades, (1.0, suite.always, suite.agreeing), strict=True))
    with ExitStack() as stack:
        best = {side: at_best_size(stack, ensemble, one, images[:ROWS]) for side, one in cascades.items()}
        bases = {side: base for side, (base, _) in best.items()}
        begun = {side: rows_computed(base) for side, base in bases.items()}
        classes = {side: predicted(base, images) for side, base in bases.items()}
        asked = {side: (rows_computed(base) - begun[side]) / len(images) for side, base in bases.items()}
        loads = {side: infer(base, "digits", images[:ROWS]) for side, base in bases.items()}
        sides = {side: partial(requests_per_second, load, effort.seconds) for side, load in loads.items()}
        rates = alternate(sides, effort.rounds)
        paces = [share * median(rates["all"]) for share in LOADS]
        tails = {side: [tail(load, pace, effort.seconds) for pace in paces] for side, load in loads.items()}
    seconds = [cost.seconds * 1e6 for cost in ensemble.costs.values()]
    lines = []
    for side in cascades:
        gain, whole = ratio(rates[side], rates["all"]), side == "all"
        lines.append([
            suite.name,
            f"{min(seconds):.0f} to {max(seconds):.0f}",
            side,
            str(best[side][1]),
            f"{median(rates[side]):.0f}",
            "" if whole else f"{gain:.2f} ({verdict(gain, targets[side])})",
            f"{asked[side]:.1f} of {len(seconds)}",
            f"{(classes[side] == classes['all']).mean():.2%}",
            f"{(classes[side] == labels).mean():.1%}" + ("" if whole else f" ({paired(classes, side, labels)})"),
            *(
                f"{own:.0f}" + ("" if whole else f" ({verdict(own / others, times, at_most=True)})")
                for own, others, times in zip(tails[side], tails["all"], LOADS.values(), strict=True)
            ),
        ])  # fmt: skip
    return lines


def at_best_size(stack: ExitStack, ensemble: Ensemble, cascade: Cascade | None, rows: Rows) -> tuple[str, int]:
    """Serve with the batches with which most requests are answered; returns the address and the size."""
    servers, loads, bases = {}, {}, {}
    for size in SIZES:
        servers[size] = stack.enter_context(ExitStack())
        bases[size], _ = servers[size].enter_context(runtime(ensemble.served(cascade, size)))
        loads[f"{size}"] = partial(requests_per_second, infer(bases[size], "digits", rows), BRIEF)
    rates = alternate(loads, 2)  # twice: a slow moment of the machine must not choose
    best = max(SIZES, key=lambda size: max(rates[f"{size}"]))
    for other in set(SIZES) - {best}:
        servers[other].close()
    return bases[best], best


def paired(classes: Mapping[str, Labels], side: str, labels: Labels) -> str:
    """Whether a side is as right as all members, within chance."""
    own, whole = classes[side] == labels, classes["all"] == labels
    chance = loss_p_value(int((whole & ~own).sum()), int((own & ~whole).sum()))
    return f"within chance: {'met' if chance > CHANCE else 'missed'}"


def requests_per_second(target: Target, seconds: float) -> float:
    """Of the steady state."""
    return wrk(target, CONNECTIONS, seconds, warm=1).per_second


def tail(target: Target, per_second: float, seconds: float) -> float:
    """p99 in milliseconds."""
    return float(np.quantile(asyncio.run(latencies(target, per_second, seconds)), 0.99)) * 1e3


def predicted(base: str, images: Rows) -> NDArray[np.int64]:
    """The classes of all rows."""
    found = []
    for first in range(0, len(images), ROWS):
        part = images[first : first + ROWS]
        tensor = {"name": "x", "datatype": "FP32", "shape": list(part.shape), "data": part.ravel().tolist()}
        answer = requests.post(f"{base}/v2/models/digits/infer", json={"inputs": [tensor]}, timeout=60).json()
        found.append(np.reshape(answer["outputs"][0]["data"], (len(part), -1)).argmax(axis=1))
    return np.concatenate(found)


def rows_computed(base: str) -> int:
    """By all members together."""
    cells = requests.get(f"{base}/v2/models/stats", timeout=60).json()["model_stats"][0]["cells"]
    return sum(cell["inference_count"] for cell in cells)


def _seconds(net: onnxruntime.InferenceSession, rows: Rows) -> float:
    """Of a core, for a batch."""
    found = []
    for _ in range(7):
        begun = time.process_time()
        for _ in range(4):
            net.run(None, {"x": rows})
        found.append((time.process_time() - begun) / 4)
    return min(found)


if __name__ == "__main__":
    main(benchmark, seconds=6)
