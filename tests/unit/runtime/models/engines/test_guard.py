"""An engine's guard retries failed batches on the reference, samples outputs, and demotes the engine."""

from __future__ import annotations

import numpy as np
import pytest

from ensemble_runtime.checks.tolerances import get_tolerance
from ensemble_runtime.config import Engines, Member, Precision, TensorSpec
from ensemble_runtime.models.engines import guard
from ensemble_runtime.models.engines.autotune import UNVERIFIED, ModelBenchmark, find_distinct_rows
from ensemble_runtime.models.engines.guard import MAX_FAILURES, EngineGuard, GuardedModel, PaddedModel
from ensemble_runtime.models.engines.tuning_cache import CACHE_BYTES, TuningCache
from ensemble_runtime.server.shm.rings import SharedText

X = np.arange(1, 7, dtype="f4").reshape(3, 2)


class Function:
    """A model that counts its calls, each of which takes `seconds` on the test's clock."""

    now = 0.0

    def __init__(self, function=lambda x: 2 * x, seconds=1.0):
        self.function, self.seconds, self.calls = function, seconds, 0

    def predict(self, inputs):
        self.calls += 1
        Function.now += self.seconds
        return [self.function(inputs[0])]


def fail(_):
    raise RuntimeError("broken")


@pytest.fixture
def cache(monkeypatch):
    monkeypatch.setattr(guard, "perf_counter", lambda: Function.now)
    cache = TuningCache(SharedText(memoryview(bytearray(CACHE_BYTES))))
    cache["engine"], cache.is_serving = "fast", True
    return cache


def guarded(cache, engine, reference=None):
    return GuardedModel(engine, reference or Function(), EngineGuard("m", ["fast"], 1e-3, cache, [10.0]))


@pytest.mark.parametrize("fault", [fail, lambda x: x * np.nan], ids=["raises", "NaN"])
def test_failing_engine_loses_no_batch_and_is_demoted(cache, fault):
    model = guarded(cache, engine := Function(fault))
    for _ in range(2 * MAX_FAILURES):
        np.testing.assert_array_equal(model.predict([X])[0], 2 * X)
    assert engine.calls == MAX_FAILURES
    assert (cache.list_active(), cache.list_demoted()) == (["reference"], ["fast"])


def test_failure_that_the_reference_shares_is_not_the_engines(cache):
    model = guarded(cache, Function(fail), Function(fail))
    for _ in range(2 * MAX_FAILURES):
        with pytest.raises(RuntimeError, match="broken"):
            model.predict([X])
    assert cache.list_active() == ["fast"]


def test_missing_values_are_not_computed_twice(cache):
    model = guarded(cache, Function(), reference := Function())
    for _ in range(5):
        assert np.isnan(model.predict([X * np.nan])[0]).all()
    assert reference.calls == 1 and cache.list_active() == ["fast"]


def test_engine_that_turns_wrong_is_demoted_by_a_sample(cache):
    model = guarded(cache, engine := Function())
    model.predict([X])
    engine.function = lambda x: 2 * x[::-1]
    results = [model.predict([X])[0] for _ in range(201)]
    assert cache.list_demoted() == ["fast"]
    np.testing.assert_array_equal(results[-2:], [2 * X] * 2)


@pytest.mark.parametrize("slowdown", [1, 5])
def test_samples_take_under_one_percent_of_the_time(cache, slowdown):
    engine, reference = Function(), Function(seconds=slowdown)
    model = guarded(cache, engine, reference)
    for _ in range(3000):
        model.predict([X])
    assert 2 < reference.calls < 0.01 * engine.calls / slowdown


def test_rounding_error_in_an_output_near_zero_is_no_mismatch(cache):
    guarded(cache, Function(lambda x: 0 * x + 2e-6), Function(lambda x: 0 * x + 1e-6)).predict([X])
    assert cache.list_active() == ["fast"]


def test_batches_are_padded_with_own_rows_to_a_few_sizes():
    seen = []
    model = PaddedModel(Function(lambda x: seen.append(x[:, 0].tolist()) or x))
    for count in (6, 3, 5, 1):
        rows = np.arange(count, dtype="f4")[:, None] + 10 * count
        np.testing.assert_array_equal(model.predict([rows])[0], rows)
    assert seen[1:] == [[30, 31, 32, 30], [50, 51, 52, 53, 54, 50], [10]]


@pytest.mark.parametrize(
    ("datatype", "function", "exists"),
    [
        ("UINT8", lambda x: x.mean(axis=(1, 2)).astype("f4"), True),
        ("FP32", lambda x: 1 + np.maximum(np.abs(x).mean(axis=(1, 2)) - 20, 0), True),
        ("FP32", lambda x: np.ones(len(x), "f4"), False),
    ],
    ids=["pooled pixels", "needs large inputs", "constant"],
)
def test_distinct_rows_are_found_if_they_exist(datatype, function, exists):
    rows = find_distinct_rows(Function(function), [TensorSpec(name="x", datatype=datatype, shape=(64, 64))], 1, 0.01, 2)
    assert (rows is not None) is exists
    if exists:
        outputs = np.sort(function(rows.inputs[0]))
        assert len(outputs) > 1 and np.diff(outputs).min() > 0.01 * outputs.max()


@pytest.mark.parametrize("checks_indices", [False, True])
def test_flat_rows_are_scaled_only_where_a_bad_index_is_harmless(checks_indices):
    largest = []
    model = Function(lambda x: largest.append(np.abs(x).max()) or np.ones(len(x), "f4"))
    inputs = [TensorSpec(name="x", datatype="FP32", shape=(8,))]
    find_distinct_rows(model, inputs, 1, 0.01, 4, checks_indices=checks_indices)
    assert (max(largest) > 100) == checks_indices


def member(**engines):
    model = {"uri": "file:///m", "format": "ONNX", "sha256": 64 * "a"}
    return Member(name="m", model=model, engines=Engines(**engines) if engines else None)


@pytest.mark.parametrize(
    ("engines", "allowed"),
    [
        ({}, [True, True, True]),
        ({"disable": ("*",)}, [False, False, False]),
        ({"disable": ("*.cuda-graph",)}, [False, True, True]),
        ({"pin": ("onnx.stream.eager",)}, [False, True, True]),
    ],
)
def test_engine_settings_select_engines_and_the_profile(engines, allowed):
    names = "onnx.stream.cuda-graph", "onnx.stream.eager", "onnx.fusion.merged"
    assert [member(**engines).allows_engine(name) for name in names] == allowed
    assert (member(**engines).digest != member().digest) is bool(engines)


PROBABILITIES = np.array([[0.9, 0.1], [0.3, 0.7]] * 4, "f4")


def guard_int8(cache, function):
    guard = EngineGuard("m", ["fast"], get_tolerance(Precision.INT8).relative, cache, [1.0])
    return GuardedModel(Function(function), Function(np.copy), guard)


@pytest.mark.parametrize("rows", [1, 8])
@pytest.mark.parametrize("fault", [np.fliplr, np.zeros_like], ids=["opposite class", "zeros"])
def test_wrong_int8_engine_is_demoted_within_a_few_rows(cache, monkeypatch, fault, rows):
    monkeypatch.setattr(guard, "_SAMPLE_INTERVAL", 0)
    model = guard_int8(cache, fault)
    for start in range(0, len(PROBABILITIES), rows):
        model.predict([PROBABILITIES[start : start + rows]])
    assert cache.list_demoted() == ["fast"]


def test_int8_engine_may_be_far_off_in_a_few_rows(cache, monkeypatch):
    monkeypatch.setattr(guard, "_SAMPLE_INTERVAL", 0)
    random = np.random.default_rng(0)
    model = guard_int8(cache, lambda x: np.fliplr(x) if random.random() < 0.05 else x + 0.1)
    for _ in range(1000):
        model.predict([PROBABILITIES[:1]])
    assert model.reference.calls == 1000
    assert not cache.list_demoted()


def test_narrow_tolerance_applies_if_rows_differ_too_little_for_the_wide_one():
    reference = Function(lambda x: 1 + 0.04 * np.sign(x))
    spec = TensorSpec(name="x", datatype="FP32", shape=(2,))
    benchmark = ModelBenchmark(reference, [spec], [(4, 1)], (1,), get_tolerance(Precision.FP16).relative)

    assert benchmark.verify(reference, None) is None
    swapping = Function(lambda x: reference.function(x)[::-1])
    assert benchmark.verify(swapping, None) not in (None, UNVERIFIED)
