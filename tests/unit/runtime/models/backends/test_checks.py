"""Checks of model outputs against the manifest."""

from __future__ import annotations

import warnings

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.config import Datatype, TensorSpec
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.base import cast_output
from ensemble_runtime.models.backends.checks import (
    check_outputs,
    exclude_nan_inputs,
    find_non_finite_rows,
    random_rows,
    summarize_error,
    warm_up,
)

X = TensorSpec(name="x", datatype=Datatype.FP32, shape=(4,))
P = TensorSpec(name="p", datatype=Datatype.FP32, shape=(3,))
BOXES = TensorSpec(name="boxes", datatype=Datatype.FP32, shape=(-1, 4), max_length=5)

tables = hnp.arrays(
    st.sampled_from([np.float16, np.float32, np.float64]),
    hnp.array_shapes(min_dims=2, max_dims=3, max_side=6),
    elements=st.floats(width=16, allow_nan=True, allow_infinity=True),
)


class Answers:
    """A model with fixed outputs that records its inputs."""

    def __init__(self, answer):
        self.answer, self.asked = answer, []

    def predict(self, inputs):
        self.asked.append([x.copy() for x in inputs])
        return self.answer(len(inputs[0]))


def good(rows):
    return [np.zeros((rows, 3), np.float32)]


@pytest.mark.lengthy
@given(st.lists(tables, min_size=1, max_size=3))
def test_non_finite_rows_are_found_exactly(arrays):
    rows = min(map(len, arrays))
    arrays = [array[:rows] for array in arrays]
    expected = np.array([any(not np.isfinite(array[i]).all() for array in arrays) for i in range(rows)])
    found = find_non_finite_rows(arrays)
    assert np.array_equal(found, expected) if expected.any() else found is None


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
def test_large_finite_values_pass_without_warning(dtype):
    array = np.full((4, 100), np.finfo(dtype).max, dtype)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert find_non_finite_rows([array]) is None


def test_integer_outputs_are_always_finite():
    assert find_non_finite_rows([np.full((2, 2), 2**62)]) is None


def test_empty_row_is_finite():
    assert find_non_finite_rows([np.zeros((2, 0), np.float32)]) is None


@pytest.mark.parametrize("spec", [P, BOXES])
@given(shape=st.lists(st.integers(0, 6), min_size=1, max_size=3).map(tuple), rows=st.integers(1, 6))
def test_only_manifest_shapes_pass(spec, shape, rows):
    dims = shape[1:]
    fits = shape[0] == rows and (dims == (3,) if spec is P else len(dims) == 2 and dims[0] <= 5 and dims[1] == 4)
    results = [np.zeros(shape, np.float32)]
    if fits:
        check_outputs("m", results, [spec], rows)
    else:
        with pytest.raises(ModelInvalidError, match=f"member 'm': output '{spec.name}'"):
            check_outputs("m", results, [spec], rows)


def test_error_names_actual_and_expected():
    with pytest.raises(ModelInvalidError, match=r"has shape \[2, 7\], expected \[2, 3\] \(batch first\)"):
        check_outputs("m", [np.zeros((2, 7), np.float32)], [P], 2)
    with pytest.raises(ModelInvalidError, match=r"expected \[2, -1, 4\].*from 0 to 5"):
        check_outputs("m", [np.zeros((2, 6, 4), np.float32)], [BOXES], 2)
    with pytest.raises(ModelInvalidError, match="is float64, expected FP32"):
        check_outputs("m", [np.zeros((2, 3))], [P], 2)
    with pytest.raises(ModelInvalidError, match="member 'm': 2 outputs, expected 1"):
        check_outputs("m", good(2) * 2, [P], 2)


def test_warm_up_runs_one_row_and_full_batch_twice():
    model = Answers(good)
    warm_up("m", model, [X], [P], 8)
    assert [asked[0].shape for asked in model.asked] == [(1, 4), (1, 4), (8, 4), (8, 4)]
    assert all(asked[0].dtype == np.float32 for asked in model.asked)


def test_warm_up_respects_max_length():
    model = Answers(good)
    warm_up("m", model, [BOXES], [P], 2)
    assert model.asked[0][0].shape == (1, 5, 4)


def test_model_that_ignores_batch_axis_is_rejected():
    with pytest.raises(ModelInvalidError, match=r"output 'p' has shape \[1, 3\], expected \[8, 3\]"):
        warm_up("m", Answers(lambda _: good(1)), [X], [P], 8)


def test_model_error_reports_input_shapes():
    def fails(rows):
        raise RuntimeError("\n  mat1 and mat2 do not match\nand a long trace")

    with pytest.raises(ModelInvalidError) as caught:
        warm_up("m", Answers(fails), [X], [P], 8)
    assert str(caught.value) == (
        "member 'm': fails on synthetic inputs (x [1, 4], batch first): RuntimeError: mat1 and mat2 do not match"
        "; if it expects other inputs, change `shape` and `datatype` of the `inputs`"
    )


class CudaOutOfMemoryError(RuntimeError):
    """Has the same name as torch's exception."""


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        CudaOutOfMemoryError("tried to allocate 20.00 GiB"),
        RuntimeError("CUDA error: out of memory"),
        RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`"),
        RuntimeError(
            "The following operation failed:\nDefaultCPUAllocator: can't allocate memory: you tried to allocate"
        ),
        RuntimeError(
            "Non-zero status code returned: Failed to allocate memory for requested buffer of size 1099511627776"
        ),
        RuntimeError("Exception during initialization: std::bad_alloc"),
        RuntimeError(
            "BFCArena::AllocateRawInternal Available memory of 1031936 is smaller than requested bytes of 4194304"
        ),
    ],
)
def test_out_of_memory_at_warm_up_is_not_invalid_model(error):
    def fails(rows):
        if rows > 1:
            raise error
        return good(rows)

    with pytest.raises(OutOfMemoryError, match=r"^member 'm': fails on synthetic inputs \(x \[8, 4\]"):
        warm_up("m", Answers(fails), [X], [P], 8)


def test_gpu_failure_gets_no_shape_hint():
    def fails(rows):
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")

    with pytest.raises(DeviceUnavailableError, match=r"uncorrectable ECC error encountered$"):
        warm_up("m", Answers(fails), [X], [P], 8)


@pytest.mark.parametrize(("error", "line"), [(ValueError(), "ValueError"), (KeyError("a\nb"), "KeyError: 'a\\nb'")])
def test_exception_is_summarized_in_one_line(error, line):
    assert summarize_error(error) == line


def test_casts_lose_only_precision():
    assert cast_output(np.ones((1, 3)), P).dtype == np.float32
    already = np.ones((1, 3), np.float32)
    assert cast_output(already, P) is already
    with pytest.raises(ModelInvalidError, match="output 'n': the model returns float32, the manifest says INT64"):
        cast_output(already, TensorSpec(name="n", datatype=Datatype.INT64, shape=(3,)))


def test_nan_input_allows_nan_output():
    inputs = [np.array([[1, np.nan], [1, 2], [3, 4]], np.float32), np.zeros((3, 1), np.int64)]
    assert exclude_nan_inputs(np.array([True, False, False]), inputs) is None
    assert exclude_nan_inputs(np.array([True, True, False]), inputs).tolist() == [False, True, False]


def test_torchscript_error_is_summarized_by_last_line():
    error = RuntimeError(
        "The following operation failed in the TorchScript interpreter.\n"
        "Traceback of TorchScript (most recent call last):\n"
        "  File 'x', line 1, in forward\nRuntimeError: mat1 and mat2 shapes cannot be multiplied (2x5 and 4x3)\n"
    )
    assert summarize_error(error) == "RuntimeError: mat1 and mat2 shapes cannot be multiplied (2x5 and 4x3)"


def test_warm_up_finds_minimum_length():
    def heard(inputs):
        if inputs[0].shape[1] < 400:
            raise RuntimeError("the kernel is larger than the input")
        return good(len(inputs[0]))

    model = Answers(None)
    model.predict = heard
    sound = TensorSpec(name="sound", datatype=Datatype.FP32, shape=(-1,), max_length=16_000)
    warm_up("m", model, [sound], [P], 4)
    with pytest.raises(ModelInvalidError, match=r"synthetic inputs \(sound \[1, 32\]"):
        warm_up("m", model, [sound.model_copy(update={"max_length": 300})], [P], 4)


def test_large_outputs_are_compared_by_sample():
    mask = np.ones((1, 21, 100, 100), np.float32)
    other = mask.copy()
    other[:, 3] = 0.5
    assert relative_difference([mask], [mask.copy()]) == 0
    assert relative_difference([mask], [other]) == 0.5
    assert relative_difference([mask], [mask[:, :20]]) == np.inf


def test_synthetic_sampling_rate_is_realistic():
    random = np.random.default_rng(0)
    rate, features = (
        TensorSpec(name="sr", datatype="INT64", shape=()),
        TensorSpec(name="sr", datatype="FP32", shape=(4,)),
    )
    assert random_rows(rate, 3, 8, random).tolist() == [16_000] * 3
    assert abs(random_rows(features, 3, 8, random)).max() < 10
