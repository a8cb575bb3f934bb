"""The default analysis, from the results of two versions to its verdict."""

from __future__ import annotations

import json
from collections.abc import Callable
from itertools import count
from typing import Any

import numpy as np
import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.analysis import Analysis, AnalysisSums, Verdict, judge, pool
from ensemble_runtime.models.evaluation.live_agreement import MirrorResult, VersionComparator

pytestmark = pytest.mark.lengthy

Respond = Callable[[float], Any]

INPUTS = [{"name": "x", "datatype": "FP32", "shape": [1]}]
RESULTS = [{"name": "out", "datatype": "BYTES", "shape": [], "encoding": "JSON"}]
TRANSFORM = {
    "type": "Functions",
    "allowCode": True,
    "files": {"functions": {"uri": "file:///functions.zip"}},
    "options": {"inputs": INPUTS, "outputs": RESULTS, "postprocess": True},
}
CONFIG = {
    "name": "ensemble",
    "members": [{"name": "a", "model": {"uri": "file:///m.onnx", "format": "ONNX"}}],
    "inputs": INPUTS,
    "outputs": [{"name": "y", "datatype": "FP64", "shape": [1], "kind": "Regression"}],
    "transforms": [TRANSFORM],
    "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
    "cells": [{"device": "cpu", "member": "a", "batchSize": 8}],
}
SCORES = np.random.default_rng(0).random(320)
REFITTED = (SCORES + np.random.default_rng(1).normal(0, 0.03, 320)).clip(0, 1)
SHUFFLED = SCORES[::-1]


def serve(respond: Respond, scores: np.ndarray, member: np.ndarray | None = None) -> MirrorResult:
    first, second = ([np.array([json.dumps(respond(score)).encode() for score in scores.tolist()])] for _ in range(2))
    members = {} if member is None else {"a": [member[:, None]]}
    return MirrorResult(first, members, {}, is_postprocessed=True, repeated=second)


def create_comparator() -> VersionComparator:
    config = RuntimeConfig.model_validate(CONFIG)
    return VersionComparator(config, config, Analysis(), ["a"])


def compare(old: Respond, new: Respond, scores: np.ndarray = REFITTED) -> AnalysisSums:
    return create_comparator().compare(serve(old, SCORES), serve(new, scores))


def decide(sums: AnalysisSums, **settings: Any) -> Verdict:
    return judge(Analysis(min_rows=30, **settings), sums)


def rank(score: float) -> list[int]:
    return [item * 7919 % 1000 for item in sorted(range(12), key=lambda item: abs(item - 11 * score))[:3]]


FORMS: dict[str, Respond] = {
    "percentage": lambda score: f"{score:.2%}",
    "price": lambda score: f"about ${1e6 * score:,.0f}",
    "count": lambda score: round(200 * score),
    "clipped": lambda score: max(0, 10 * score - 3),
    "flag": lambda score: score > 0.5,
    "null": lambda score: "hold" if score > 0.7 else None,
    "ids": rank,
    "forecast": lambda score: [round(1000 * score) + day for day in range(7)],
    "objects": lambda score: [{"item": f"sku-{item}"} for item in rank(score)],
    "pairs": lambda score: [[f"sku-{item}", score] for item in rank(score)],
    "texts": lambda score: [f"sku-{item} ({score:.1%})" for item in rank(score)],
    "mapping": lambda score: dict.fromkeys(rank(score), score),
    "tuple": lambda score: ["high" if score > 0.5 else "low", score, 10**40, [10**40], float("inf"), [], {}],
}


@pytest.mark.parametrize("form", FORMS)
def test_refit_passes_and_unrelated_results_fail_by_their_key(form: str) -> None:
    def respond(score: float) -> Any:
        return {"value": FORMS[form](score)}

    assert decide(compare(respond, respond)).reason == "ChecksPassed"
    verdict = decide(compare(respond, respond, SHUFFLED))
    assert verdict.reason == "LowAgreement"
    assert "'out.value" in verdict.message


def test_model_that_never_predicts_the_rare_class_fails_although_most_rows_agree() -> None:
    def label(score: float) -> str:
        return "low" if score < 0.5 else "high"

    verdict = decide(compare(lambda score: "fraud" if score > 0.95 else label(score), label, SCORES))
    assert verdict.agreement > 0.9
    assert verdict.reason == "LowAgreement"
    assert "one class of 'out' loses" in verdict.message


def test_shift_fails_at_a_size_that_passes_as_noise() -> None:
    def scale(score: float) -> float:
        return 100 * score

    assert decide(compare(scale, scale, SCORES + np.resize([0.1, -0.1], 320))).reason == "ChecksPassed"
    assert "'out' is higher" in decide(compare(scale, scale, SCORES + 0.1)).message


def test_versions_and_random_ids_are_left_out_but_a_constant_decision_or_a_lost_key_is_not() -> None:
    numbers = count()

    def stamp(version: int, **others: Any) -> Respond:
        return lambda score: {"risk": score, "model": f"v{version}", "id": next(numbers) * 7919 % 1000, **others}

    verdict = decide(compare(stamp(1), stamp(2)))
    assert verdict.reason == "ChecksPassed"
    assert "out.id" in verdict.message
    assert "out.model" in verdict.message
    for candidate in (stamp(1, action="block"), stamp(1)):
        sums = compare(stamp(1, action="accept"), candidate)
        assert decide(sums).reason == "LowAgreement"
        assert decide(sums, ignored_keys=("out.action",)).reason == "ChecksPassed"


def test_neither_sums_nor_messages_hold_a_value_or_a_key_from_a_client() -> None:
    def echo(score: float) -> Any:
        secret = f"secret{chr(65 + int(score * 25))}"
        return {"name": secret, "words": {secret: score}}

    sums = compare(echo, echo, SHUFFLED)
    messages = [decide(sums).message, decide(sums, min_agreement=0.9).message]
    assert all("'out.name' differs" in message for message in messages), messages
    assert "out.words" in sums.disagreeing_rows
    assert "secret" not in "".join(messages) + sums.model_dump_json()


def test_unrelated_member_is_named_although_the_results_are_close() -> None:
    sums = create_comparator().compare(serve(float, SCORES, SCORES), serve(float, REFITTED, SCORES + 9))
    assert decide(sums).reason == "LowMemberAgreement"
    assert "member 'a' differs" in decide(sums).message
    assert decide(sums, min_member_agreement=0).reason == "ChecksPassed"


def test_repeated_request_counts_once() -> None:
    def flag(score: float) -> bool:
        return score > 0.5

    comparator = create_comparator()
    varied = comparator.compare(serve(flag, SCORES), serve(flag, REFITTED), range(320))
    probes = comparator.compare(serve(flag, np.full(640, 0.51)), serve(flag, np.full(640, 0.49)), [999] * 640)
    assert decide(pool([varied, probes])).reason == "ChecksPassed"


def test_results_that_do_not_fit_the_tensors_are_compared_with_those_that_do() -> None:
    for scores, reason in ((SCORES, "ChecksPassed"), (SHUFFLED, "LowAgreement")):
        whole = np.array([{"out": score} for score in scores.tolist()])
        sums = create_comparator().compare(serve(float, SCORES), MirrorResult([whole], {}, {}, is_postprocessed=True))
        assert decide(sums).reason == decide(sums, min_agreement=0.9).reason == reason


def compare_values(old: np.ndarray, new: np.ndarray, respond: Respond = int) -> Verdict:
    """Return the verdict after the longest extension of the analysis."""
    sums = create_comparator().compare(serve(respond, old), serve(respond, new))
    return judge(Analysis(min_rows=len(old) // 5), sums)


@pytest.mark.parametrize("step", [1, 5])
def test_score_that_is_mostly_at_its_limit_may_move_by_a_few_points(step: int) -> None:
    def to_points(value: float) -> int:
        return min(850, step * round(value / step))

    points = np.concatenate([np.full(700, 900), np.resize(np.arange(500, 850, 35), 300)])
    np.random.default_rng(0).shuffle(points)
    assert compare_values(points, points + step, to_points).reason == "ChecksPassed"
    assert compare_values(points, points - 150, to_points).reason == "LowAgreement"


def test_codes_of_classes_are_no_scale_although_two_neighbors_are_swapped() -> None:
    codes = np.random.default_rng(0).integers(10, size=500)
    swapped = np.where(codes < 2, 1 - codes, codes)
    assert "one class of 'out' loses" in compare_values(codes, swapped).message


def test_value_of_a_scale_that_jumps_far_away_fails() -> None:
    values = np.random.default_rng(0).choice(12, 1000, p=[0.45, 0.03, *[0.052] * 10])
    moved = values + (np.arange(1000) % 5 == 0)
    assert compare_values(values, moved).reason == "ChecksPassed"
    assert "one class of 'out' loses" in compare_values(values, np.where(values == 1, 9, moved)).message


@pytest.mark.parametrize(("rows", "reason"), [(19, "ChecksPassed"), (20, "LowAgreement")])
def test_rare_class_is_evidence_once_it_has_enough_rows(rows: int, reason: str) -> None:
    common = np.arange(600) % 2
    with_rare = np.concatenate([common[:-rows], np.full(rows, 2)])
    assert compare_values(with_rare, common, "abc".__getitem__).reason == reason


def test_amount_that_is_mostly_zero_is_measured_against_all_rows() -> None:
    def pay(claim: float) -> float:
        return max(0, claim - 800)

    claims = 1000 * np.random.default_rng(0).random(1000)
    assert compare_values(claims, claims + np.resize([30, -30], 1000), pay).reason == "ChecksPassed"
    assert compare_values(claims, 1.2 * claims, pay).reason == "LowAgreement"


def test_count_of_zero_or_one_must_not_become_three_times_as_frequent() -> None:
    demand = np.random.default_rng(0).random(600)
    assert compare_values(demand + 0.1, demand + 0.13).reason == "ChecksPassed"
    assert "'out' is higher" in compare_values(demand + 0.1, demand + 0.3).message


def test_first_rows_count_although_they_set_the_scale() -> None:
    sums = create_comparator().compare(serve(float, SCORES[:20]), serve(float, REFITTED[:20]))
    assert (sums.rows.total, decide(sums).rows) == (0, 20)


def test_half_of_the_rows_must_not_change_among_many_labels() -> None:
    codes, others = np.random.default_rng(0).integers(8, size=(2, 600))
    for period, reason in ((4, "ChecksPassed"), (2, "LowAgreement")):
        changed = np.where(np.arange(600) % period == 0, others, codes)
        assert compare_values(codes, changed, "abcdefgh".__getitem__).reason == reason


def test_tail_above_a_floor_may_shift_further_than_a_whole_distribution() -> None:
    days = 100 * np.random.default_rng(0).random(1000)
    assert compare_values(days, days + 5, lambda value: max(80, round(value))).reason == "ChecksPassed"
    assert "'out' is higher" in compare_values(days, days + 8.5).message


@pytest.mark.parametrize(("item", "reason"), [(0, "LowAgreement"), (19, "ChecksPassed")])
def test_ranking_must_keep_an_item_that_often_leads_but_may_drop_a_rare_one(item: int, reason: str) -> None:
    def recommend(first: int) -> list[str]:
        return [f"sku-{first + offset}" for offset in (0, 100, 200)]

    firsts = np.random.default_rng(0).choice(20, 1000, p=[0.24, *[0.04] * 19])
    assert compare_values(firsts, np.where(firsts == item, 20, firsts), recommend).reason == reason
