"""Every check rejects errors in small values beside large ones, in other rows or columns, and accepts rounding."""

import numpy as np
import pytest

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.differences import ValuePair, summarize_differences
from ensemble_runtime.checks.member_outputs import describe_mismatch, split_rows
from ensemble_runtime.checks.outputs import are_outputs_close, measure_tree_scale, relative_difference
from ensemble_runtime.checks.targets import separate_targets
from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.models.engines.autotune import ModelBenchmark
from ensemble_runtime.models.engines.guard import EngineGuard
from ensemble_runtime.models.engines.tuning_cache import TuningCache
from ensemble_runtime.models.evaluation.agreement import OutputAgreement
from ensemble_runtime.models.partition.trial import ReferenceBatch, mismatch
from ensemblectl.checking.verify.item_results import measure_difference

PRICES = np.array([50_000] + [100] * 31, "f4").reshape(-1, 1)
WRONG_PRICES = np.where(PRICES == 100, 140, PRICES)
INDEX = TensorSpec(name="index", datatype="INT64", shape=())
PRECISIONS = {"FP32": tolerances.FP32, "TF32": tolerances.TF32, "16 bits": tolerances.HALF, "INT8": tolerances.INT8}


class Lookup:
    def __init__(self, table):
        self.table = table

    def predict(self, inputs):
        return [self.table[inputs[0]]]


def declare(values):
    return TensorSpec(name="price", datatype="FP32", shape=values.shape[1:], kind="Regression")


def passes_verify(expected, actual, tolerance):
    return not summarize_differences("y", ValuePair(expected, actual), np.arange(len(actual)), tolerance).is_mismatch


def passes_items(expected, actual, tolerance):
    pairs = zip(expected, actual, strict=True)
    return all(
        measure_difference(declare(expected), *pair, tolerance, expected[:4]) <= tolerance.relative for pair in pairs
    )


def passes_self_check(expected, actual, tolerance):
    return describe_mismatch([declare(expected)], split_rows([expected]), split_rows([actual]), tolerance) is None


def passes_autotuning(expected, actual, tolerance):
    def make_rows(count, length, random):
        return [np.arange(count)]

    shapes = [(1, 1), (1, 1), (len(expected), 1)]
    benchmark = ModelBenchmark(Lookup(expected), [INDEX], shapes, (1,), tolerance.relative, make_rows=make_rows)
    return benchmark.verify(Lookup(actual), None) is None


def passes_guard(expected, actual, tolerance, batch_size=32):
    guard = EngineGuard("m", ["fast"], tolerance.relative, TuningCache())
    for start in range(0, len(expected), batch_size):
        rows = slice(start, start + batch_size)
        guard.compare([expected[rows]], [actual[rows]], 0)
    return not guard.is_demoted


def passes_guard_row_by_row(expected, actual, tolerance):
    return passes_guard(expected, actual, tolerance, batch_size=1)


def passes_export(expected, actual, tolerance):
    return relative_difference([expected], [actual], tolerance.relative) <= tolerance.relative


def passes_partitioning(expected, actual, tolerance):
    batches = [ReferenceBatch([rows], [expected[rows]]) for rows in (np.arange(len(expected)), np.array([-1]))]
    return mismatch(Lookup(actual), batches, tolerance.relative) is None


def passes_agreement(expected, actual, tolerance):
    config = RuntimeConfig(
        name="e",
        members=[{"name": "m", "model": {"uri": "file:///m", "format": "ONNX", "sha256": "a" * 64}}],
        inputs=[INDEX],
        outputs=[declare(expected)],
        devices=[{"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
        cells=[{"device": "d", "member": "m", "batchSize": 4}],
    )
    return OutputAgreement(config, tolerance.relative, [expected]).find_agreeing_rows([expected], [actual]).all()


def passes_tree_tuning(expected, actual, tolerance):
    return are_outputs_close([expected], [actual], tolerance.relative, [measure_tree_scale(expected)])


RUNTIME_CHECKS = [
    passes_self_check,
    passes_autotuning,
    passes_guard,
    passes_guard_row_by_row,
    passes_export,
    passes_partitioning,
]
CHECKS = [*RUNTIME_CHECKS, passes_verify, passes_items, passes_agreement]


@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("passes", CHECKS)
def test_large_price_hides_no_error_in_other_rows(passes, precision):
    tolerance = PRECISIONS[precision]

    assert passes(PRICES, PRICES * (1 + tolerance.relative / 10), tolerance)
    assert not passes(PRICES, WRONG_PRICES, tolerance)


@pytest.mark.parametrize("passes", CHECKS)
def test_large_price_hides_no_error_in_its_own_row(passes):
    factors = np.linspace(1, 1.1, 32, dtype="f4").reshape(-1, 1)
    expected = factors * PRICES.T

    assert passes(expected, expected * (1 + 1e-6), tolerances.FP32)
    assert not passes(expected, factors * WRONG_PRICES.T, tolerances.FP32)


@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("passes", [*RUNTIME_CHECKS, passes_verify, passes_agreement])
def test_value_near_zero_may_have_the_noise_of_the_others(passes, precision):
    tolerance = PRECISIONS[precision]
    expected = np.array([3, 1e-9, -2, 2, -3, 4, -4, 0] * 4, "f4").reshape(-1, 1)

    assert passes(expected, expected + tolerance.relative, tolerance)


@pytest.mark.parametrize("passes", RUNTIME_CHECKS)
def test_small_logits_may_have_the_noise_of_the_largest_in_16_bits(passes):
    logits = np.random.default_rng(0).normal(size=(32, 100)).astype("f4") + 12 * np.eye(32, 100, dtype="f4")

    assert passes(logits, logits + 0.4, tolerances.HALF)


@pytest.mark.parametrize("passes", [passes_autotuning, passes_guard, passes_guard_row_by_row, passes_partitioning])
def test_tiny_probabilities_may_round_to_zero(passes):
    probabilities = np.array([0.9] + [1e-8] * 31, "f4").reshape(-1, 1)

    assert passes(probabilities, probabilities.round(7), tolerances.FP32)


def draw_targets(random):
    """Return 32 rows of 2 to 6 targets, whose sizes are equal or powers of 100 apart."""
    units = [3e5, *random.choice([3e5, 3e3, 30, 0.3, 0.003], random.integers(1, 6))]
    signs = random.choice([-1, 1], len(units))
    return (random.uniform(0.5, 1.5, (32, len(units))) * signs * random.permutation(units)).astype("f4")


@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("passes", CHECKS)
def test_each_target_has_its_own_scale_in_rows_of_unlike_sizes(passes, precision):
    tolerance = PRECISIONS[precision]
    for seed in range(12):
        random = np.random.default_rng(seed)
        expected = draw_targets(random)
        large_rows = random.choice(np.arange(4, 32), seed % 3, replace=False)
        expected[large_rows] *= 500
        rounded = expected * random.uniform(1 - tolerance.relative / 20, 1, expected.shape).astype("f4")
        wrong = expected.copy()
        wrong[:, random.integers(expected.shape[1])] *= 2
        wrong[large_rows] = expected[large_rows]

        assert passes(expected, rounded, tolerance), seed
        assert not passes(expected, wrong, tolerance), seed


@pytest.mark.parametrize("rows", [1, 3, 32])
@pytest.mark.parametrize("passes", [passes_verify, passes_items, passes_self_check, passes_export, passes_tree_tuning])
def test_price_hides_no_error_of_one_percent_in_a_rate(passes, rows):
    expected = np.float32(np.random.default_rng(0).uniform(0.8, 1.2, (rows, 2)) * [300_000, 0.05])

    assert passes(expected, expected * (1 + 1e-6), tolerances.FP32)
    assert not passes(expected, expected * np.float32([1, 1.01]), tolerances.FP32)


@pytest.mark.parametrize("variation", [0, 0.001, 1])
@pytest.mark.parametrize("has_relu", [False, True])
def test_value_that_is_small_by_chance_may_have_the_noise_of_its_row(variation, has_relu):
    for seed in range(100):
        random = np.random.default_rng(seed)
        rows, width = random.choice([1, 2, 3, 8, 32]), random.choice([10, 100, 1000])
        logits = random.normal(size=width) + variation * random.normal(size=(rows, width))
        logits[:, 0] += 5
        noisy = logits + random.uniform(-5e-6, 5e-6, logits.shape)
        if has_relu:
            logits, noisy = logits.clip(0), noisy.clip(0)

        assert passes_export(logits, noisy, tolerances.FP32), seed


def test_log_probabilities_of_a_confident_model_share_one_scale():
    other = np.random.default_rng(0).uniform(1e-6, 1e-4, 32)

    assert separate_targets(5.0, [np.log([1 - other, other]).T]) == 5.0
