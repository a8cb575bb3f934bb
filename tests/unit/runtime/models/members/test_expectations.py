"""Which stored outputs apply to a member, and which differences from them count."""

from __future__ import annotations

import numpy as np
import onnx
import pytest

from ensemble_runtime.checks.member_outputs import describe_mismatch, split_rows
from ensemble_runtime.checks.samples import SampleBatch, Samples
from ensemble_runtime.checks.tolerances import get_tolerance
from ensemble_runtime.config import DeviceKind, Precision, RuntimeConfig, TensorSpec
from ensemble_runtime.config.verification import hash_member
from ensemble_runtime.models.members.expectations import Expectation, StoredRows, UnverifiableError

SHA = "a" * 64
SCORES = TensorSpec(name="y", datatype="FP32", shape=(2,))
PROBABILITIES = np.array([[0.9, 0.1], [0.3, 0.7]] * 10, "f4")
TOKENIZER = {"uri": "file:///t", "format": "Tokenizer", "sha256": "b" * 64}


def compare(expected, actual, precision=Precision.FP32, device=DeviceKind.CPU, spec=SCORES):
    return describe_mismatch([spec], split_rows([expected]), split_rows([actual]), get_tolerance(precision, device))


def make_config(max_length=8, **member):
    return RuntimeConfig(
        name="e",
        members=[{"name": "m", "model": {"uri": "file:///m", "format": "ONNX", "sha256": SHA}} | member],
        inputs=[{"name": "x", "datatype": "FP32", "shape": [-1], "maxLength": max_length}],
        outputs=[SCORES],
        devices=[{"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
        cells=[{"device": "d", "member": "m", "batchSize": 4}],
    )


def hash_config(config):
    return hash_member(config.members[0], SHA, config.inputs, config.outputs, config.predictions)


def get_expectation(config, sha256=SHA):
    """Return what applies to a configuration from samples of 20 rows of length 3 and 2 rows of length 8."""
    batches = [
        SampleBatch({"x": np.ones((rows, length))}, {"m": {"y": PROBABILITIES[:rows]}})
        for rows, length in ((20, 3), (2, 8))
    ]
    samples = Samples({"m": hash_config(make_config())}, batches)
    return StoredRows(samples, config, 4).get_expectation(config.members[0], sha256)


@pytest.mark.parametrize("device", [DeviceKind.CPU, DeviceKind.GPU])
@pytest.mark.parametrize("precision", Precision)
def test_every_precision_accepts_rounding_and_rejects_wrong_outputs(precision, device):
    limit = 0.9 * get_tolerance(precision, device).relative

    assert compare(PROBABILITIES, PROBABILITIES + 0.9 * limit, precision, device) is None
    for wrong in (PROBABILITIES + 1.1 * limit, np.fliplr(PROBABILITIES), 0 * PROBABILITIES, np.nan * PROBABILITIES):
        assert "output 'y' differs in 20 of 20 rows" in compare(PROBABILITIES, wrong, precision, device)


@pytest.mark.parametrize(("precision", "allowed"), [(Precision.FP32, 0), (Precision.FP16, 4), (Precision.INT8, 4)])
def test_only_low_precisions_allow_outliers(precision, allowed):
    actual = PROBABILITIES.copy()
    actual[:allowed] = 0
    assert compare(PROBABILITIES, actual, precision) is None
    actual[allowed] = 0
    assert compare(PROBABILITIES, actual, precision) is not None


def test_nan_and_infinity_match_themselves():
    values = np.array([[np.nan, 1], [np.inf, 2]], "f4")

    assert compare(values, values) is None
    assert compare(values, np.nan_to_num(values)) is not None


def test_one_label_in_twenty_may_flip():
    spec = TensorSpec(name="label", datatype="BYTES", shape=())
    labels = np.array([b"cat"] * 20)

    assert compare(labels, np.array([b"dog", *labels[1:]], "S256"), spec=spec) is None
    assert compare(labels, np.array([b"dog", b"dog", *labels[2:]]), spec=spec) is not None


def test_boxes_match_in_any_order():
    spec = TensorSpec(name="boxes", datatype="FP32", shape=(3, 6), kind="Detection")
    boxes = np.array([[[0, 0, 50, 50, 0.8, 1], [40, 40, 90, 90, 0.8, 2], [0] * 6]], "f4")

    assert compare(boxes, boxes[:, [1, 0, 2]], spec=spec) is None
    for column in range(6):
        moved = boxes.copy()
        moved[0, 0, column] += 1
        assert compare(boxes, moved, spec=spec) is not None
    assert compare(boxes, 0 * boxes, spec=spec) is not None


@pytest.mark.parametrize(("operator", "matches"), [("QuantizeLinear", True), ("Add", False)])
def test_quantized_file_gets_the_tolerance_of_int8(tmp_path, operator, matches):
    graph = (
        f'<ir_version: 8, opset_import: ["": 17]> g (float[n] x, float s) => (uint8[n] y) {{ y = {operator}(x, s) }}'
    )
    onnx.save(onnx.parser.parse_model(graph), tmp_path / "m.onnx")
    expectation = Expectation([], split_rows([PROBABILITIES]), is_synthetic=False)
    actual = split_rows([PROBABILITIES + 0.02])

    mismatch = expectation.find_mismatch(
        make_config().members[0], tmp_path / "m.onnx", [SCORES], actual, DeviceKind.CPU
    )

    assert (mismatch is None) is matches


def test_stored_rows_run_in_growing_batches():
    shapes = [x.shape for (x,) in get_expectation(make_config()).batches]

    assert shapes == [(1, 3), (2, 3), (4, 3), (4, 3), (4, 3), (4, 3), (1, 3), (2, 8)]


def test_rows_beyond_a_lowered_max_length_are_left_out():
    assert len(get_expectation(make_config(max_length=5)).outputs) == 20
    with pytest.raises(UnverifiableError, match="no stored row fits"):
        get_expectation(make_config(max_length=2))


@pytest.mark.parametrize("fields", [{"weight": 2}, {"precision": "BF16"}, {"engines": {"disable": ["*"]}}])
def test_stored_outputs_outlive_changes_of_execution(fields):
    assert len(get_expectation(make_config(**fields)).outputs) == 22


@pytest.mark.parametrize(
    ("fields", "sha256", "reason"),
    [
        ({}, "c" * 64, "file has changed"),
        ({"outputs": {"y": "logits"}}, SHA, "settings have changed"),
        ({"predictions": "Logits"}, SHA, "settings have changed"),
        ({"dropout": True}, SHA, "random"),
        ({"rowsInteract": True}, SHA, "depend on the batch"),
    ],
)
def test_member_is_unverified(fields, sha256, reason):
    with pytest.raises(UnverifiableError, match=reason):
        get_expectation(make_config(**fields), sha256)


def test_digests_cover_the_tokenizer_and_its_settings():
    variants = [TOKENIZER, TOKENIZER | {"sha256": "c" * 64}, TOKENIZER | {"truncation": {"side": "Left"}}]

    assert len({hash_config(make_config(prepare=prepare)) for prepare in variants}) == 3


def test_subset_of_a_large_output_detects_a_wrong_model(tmp_path):
    spec = TensorSpec(name="y", datatype="FP32", shape=(4, 32, 32, 32), kind="Regression")
    config = make_config().model_copy(update={"outputs": (spec,)})
    member = config.members[0]
    logits = np.random.default_rng(0).normal(size=(1, *spec.shape)).astype("f4")
    batch = SampleBatch({"x": np.ones((1, 3))}, {"m": {"y": logits}}).compact(["y"])
    expectation = StoredRows(Samples({"m": hash_config(config)}, [batch]), config, 1).get_expectation(member, SHA)
    onnx.save(onnx.ModelProto(), tmp_path / "m.onnx")

    def find_mismatch(actual):
        return expectation.find_mismatch(member, tmp_path / "m.onnx", [spec], split_rows([actual]), DeviceKind.CPU)

    wrong_border = logits.copy()
    wrong_border[0, 3, :, :, -1] += 0.1
    assert find_mismatch(logits * 1.0001) is None
    for wrong in (logits * 1.01, logits[:, ::-1], logits[..., ::-1], logits.swapaxes(2, 3), wrong_border):
        assert "differs in 1 of 1 rows" in find_mismatch(wrong)
    assert "has rows of shape [8, 16, 32, 32]" in find_mismatch(logits.reshape(1, 8, 16, 32, 32))
