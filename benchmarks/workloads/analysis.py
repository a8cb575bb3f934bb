"""How often the default analysis passes an honest refit, and rejects a mistake. Each round draws other data."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

from benchmarks.harness.common import Effort, Report, main, progress
from benchmarks.workloads.analysis_ensembles import (
    FIRST_SEEDS,
    HELD_OUT,
    REFITS,
    TUNING,
    Ensemble,
    Training,
    list_mistakes,
    measure_skill,
    predict_live,
    select_live,
)
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.analysis import Analysis, AnalysisState, AnalysisSums, judge, pool
from ensemble_runtime.models.evaluation.live_agreement import MirrorResult, VersionComparator

MEMBERS = ("first", "second")
BATCH_ROWS = 32
MAX_ROWS = 6000
CLEAR_HARM = 0.2
SLIGHT_HARM = 0.05
METHOD = (
    "Each ensemble has two boosters, or trees and a linear model, trained on eight periods. "
    "A refit moves that window by up to two "
    "periods, or has another seed or more trees. The server's comparison and verdict run in process with "
    "`analysis: {}`, on the rows of five later periods, which repeat if they are too few. A mistake is harmful if it "
    f"loses over {CLEAR_HARM:.0%} of the serving version's advantage over a trivial prediction on those rows (in "
    f"absolute error, AUC, balanced accuracy or reciprocal rank), and slight if it loses over {SLIGHT_HARM:.0%}. "
    "The limits were chosen on the tuning half; the held-out half has other ensembles and seeds. "
    "Diabetes, wine, breast cancer and digits are the data sets that scikit-learn "
    "ships; the others are synthetic, and drift. The third column counts the refits with the 95% of agreeing rows that "
    "release 0.7.0 required."
)


@dataclass(frozen=True)
class Trial:
    """The analysis of one candidate."""

    mistake: str
    harm: float
    sums: AnalysisSums

    @property
    def has_passed(self) -> bool:
        """Whether the candidate would serve."""
        return judge(Analysis(), self.sums).outcome is AnalysisState.PASSED


def build_config(ensemble: Ensemble, width: int) -> RuntimeConfig:
    """Return the configuration from which the comparison reads the outputs. No file is opened."""
    inputs = [{"name": "x", "datatype": "FP32", "shape": [1]}]
    kind = "Regression" if ensemble.task == "regression" else "MultiClass"
    document: dict[str, Any] = {
        "name": "ensemble",
        "members": [{"name": name, "model": {"uri": "file:///m.onnx", "format": "ONNX"}} for name in MEMBERS],
        "inputs": inputs,
        "outputs": [{"name": "y", "datatype": "FP64", "shape": [width], "kind": kind}],
        "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
        "cells": [{"device": "cpu", "member": name, "batchSize": 8} for name in MEMBERS],
    }
    if ensemble.respond is not None:
        outputs = [{"name": "prediction", "datatype": "BYTES", "shape": [], "encoding": "JSON"}]
        options = {"inputs": inputs, "outputs": outputs, "postprocess": True}
        files = {"functions": {"uri": "file:///functions.zip"}}
        document["transforms"] = [{"type": "Functions", "allowCode": True, "files": files, "options": options}]
    return RuntimeConfig.model_validate(document)


def _serve(ensemble: Ensemble, outputs: Sequence[Any], rows: Any) -> MirrorResult:
    members = {name: [values[rows]] for name, values in zip(MEMBERS, outputs, strict=True)}
    mean = np.mean([values[rows] for values in outputs], axis=0)
    if ensemble.respond is None:
        return MirrorResult([mean], members, {})
    results = np.array([json.dumps(ensemble.respond(row)).encode() for row in mean])
    return MirrorResult([results], members, {}, is_postprocessed=True)


def analyze(ensemble: Ensemble, current: Sequence[Any], candidate: Sequence[Any]) -> AnalysisSums:
    """Compare the members' outputs of two versions until the analysis is decided."""
    config = build_config(ensemble, current[0].shape[1])
    comparator = VersionComparator(config, config, Analysis(), MEMBERS)
    sums = AnalysisSums()
    for first in range(0, MAX_ROWS, BATCH_ROWS):
        rows = np.arange(first, first + BATCH_ROWS) % len(current[0])
        batch = comparator.compare(_serve(ensemble, current, rows), _serve(ensemble, candidate, rows), rows.tolist())
        sums = pool([sums, batch])
        if judge(Analysis(), sums).outcome is not AnalysisState.UNDECIDED:
            break
    return sums


def run_trials(ensemble: Ensemble, seed: int) -> Iterator[Trial]:
    """Analyze each refit and each mistake of an ensemble."""
    data = ensemble.draw(np.random.default_rng([seed, *ensemble.name.encode()]))
    targets = select_live(data[1])
    current = predict_live(ensemble, data, Training())
    skill = measure_skill(ensemble, targets, np.mean(current, axis=0))
    for training in (*REFITS, *list_mistakes(ensemble)):
        candidate = predict_live(ensemble, data, training)
        harm = 1 - measure_skill(ensemble, targets, np.mean(candidate, axis=0)) / skill
        sums = analyze(ensemble, current, candidate)
        progress(f"{ensemble.name}: {training.mistake or 'refit'}, harm {harm:.2f}: {judge(Analysis(), sums).message}")
        yield Trial(training.mistake, harm, sums)


def _summarize(name: str, trials: Sequence[Trial]) -> list[str]:
    refits = [trial for trial in trials if not trial.mistake]
    broken = [trial for trial in trials if trial.mistake]
    harmful = [trial for trial in broken if trial.harm > CLEAR_HARM]
    slight = [trial for trial in broken if SLIGHT_HARM < trial.harm <= CLEAR_HARM]
    row = [name, _format_share([trial.has_passed for trial in refits])]
    row.append(_format_share([trial.sums.rows.passed >= 0.95 * trial.sums.rows.total for trial in refits]))
    for mistakes in (harmful, slight):
        row.append(_format_share([not trial.has_passed for trial in mistakes]))
        passed = Counter(trial.mistake for trial in mistakes if trial.has_passed)
        row.append(", ".join(f"{mistake} ({count})" for mistake, count in passed.most_common()))
    return row


def _format_share(flags: Sequence[bool]) -> str:
    return f"{sum(flags)} of {len(flags)} ({np.mean(flags):.1%})" if flags else ""


def benchmark(effort: Effort) -> Report:
    """Run both halves."""
    rows = []
    for half, ensembles in (("tuning", TUNING), ("held-out", HELD_OUT)):
        seeds = range(FIRST_SEEDS[half], FIRST_SEEDS[half] + effort.rounds)
        by_kind: dict[str, list[Trial]] = defaultdict(list)
        for ensemble in ensembles:
            with threadpool_limits(1):
                trials = [trial for seed in seeds for trial in run_trials(ensemble, seed)]
            rows.append(_summarize(ensemble.name, trials))
            by_kind[ensemble.kind] += trials
        rows += [_summarize(f"*{half}: {kind}*", trials) for kind, trials in sorted(by_kind.items())]
        all_trials = [trial for trials in by_kind.values() for trial in trials]
        rows.append(_summarize(f"**the {half} half**", all_trials))
    header = ["ensemble", "refits passed", "with 95% agreement", "harmful mistakes rejected", "harmful, but passed"]
    return Report(METHOD, [*header, "slight mistakes rejected", "slight, but passed"], rows)


if __name__ == "__main__":
    main(benchmark, rounds=3)
