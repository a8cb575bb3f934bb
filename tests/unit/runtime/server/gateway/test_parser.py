"""Parsing and validation of inference requests."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.server.gateway.errors import RequestError
from ensemble_runtime.server.gateway.protocol.parser import SIGNALS, RequestParser

Configure = Callable[..., RuntimeConfig]

X = {"name": "x", "shape": [1, 2], "datatype": "FP32", "data": [1, 2]}


@pytest.fixture
def parser(configure: Configure) -> RequestParser:
    return RequestParser(configure(), max_rows=8)


def parse(parser: RequestParser, document: object) -> Any:
    return parser.parse(json.dumps(document).encode())


def parse_error(parser: RequestParser, document: object) -> str:
    with pytest.raises(RequestError) as caught:
        parse(parser, document)
    assert caught.value.status == 400
    return caught.value.message


def test_default_request_selects_all_outputs(parser: RequestParser) -> None:
    request = parse(parser, {"inputs": [X], "id": "7"})
    assert (request.id, request.rows, request.shapes, request.binary_bytes) == ("7", 1, ((2,),), 0)
    assert [(c.name, c.binary) for c in request.outputs] == [("y0", False)]
    index, array = request.arrays[0]
    assert index == 0 and array.tolist() == [1, 2] and array.dtype == np.dtype("<f4")


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"name": "z"}, "inputs[0].name: expected one of x, got 'z'"),
        ({"name": None}, "inputs[0].name: expected one of x, got nothing"),
        ({"datatype": "FP64"}, "inputs[0].datatype: expected FP32 for input 'x', got 'FP64'"),
        ({"datatype": "FLOAT"}, "inputs[0].datatype: expected FP32 for input 'x', got 'FLOAT'"),
        ({"shape": [2]}, "inputs[0].shape: expected [batch, 2] for input 'x', got [2]"),
        ({"shape": [1, 3]}, "inputs[0].shape: expected [batch, 2] for input 'x', got [1, 3]"),
        ({"shape": [1, 2, 1]}, "inputs[0].shape: expected [batch, 2] for input 'x', got [1, 2, 1]"),
        ({"shape": [-1, 2]}, "inputs[0].shape: expected an array of positive integers, the batch first, got [-1, 2]"),
        ({"shape": [0, 2]}, "inputs[0].shape: expected an array of positive integers, the batch first, got [0, 2]"),
        ({"shape": [True, 2]}, "inputs[0].shape: expected an array of positive integers"),
        ({"shape": [1.0, 2]}, "inputs[0].shape: expected an array of positive integers"),
        ({"shape": "1,2"}, "inputs[0].shape: expected an array of positive integers"),
        ({"shape": [9, 2]}, "inputs[0].shape: expected at most 8 rows, got 9"),
        ({"data": [1]}, "inputs[0].data: expected 2 elements for the shape, got 1"),
        ({"data": ["a", "b"]}, "inputs[0].data: expected numbers for FP32, found a string"),
        ({"parameters": {"binary_data_size": 7}, "data": None}, "binary_data_size: expected 8 bytes"),
        ({"parameters": {"binary_data_size": -8}}, "binary_data_size: expected 8 bytes"),
        ({"parameters": {"binary_data_size": "8"}}, "binary_data_size: expected 8 bytes"),
        ({"parameters": {"binary_data_size": 8}}, "expected either `data` or `parameters.binary_data_size`, got both"),
        ({"parameters": []}, "inputs[0].parameters: expected a JSON object, got an array"),
    ],
)
def test_invalid_input_error_names_the_field(parser: RequestParser, change: dict[str, Any], message: str) -> None:
    assert message in parse_error(parser, {"inputs": [X | change]})


@pytest.mark.parametrize(
    ("document", "message"),
    [
        ([], "the request: expected a JSON object, got an array"),
        ({}, "inputs: expected an array of tensors, got nothing"),
        ({"inputs": {}}, "inputs: expected an array of tensors, got an object"),
        ({"inputs": []}, "inputs: missing x"),
        ({"inputs": [7]}, "inputs[0]: expected a JSON object, got a number"),
        ({"inputs": [X, X]}, "inputs[1].name: input 'x' is given twice"),
        ({"inputs": [X], "id": 7}, "id: expected a string, got a number"),
        ({"inputs": [{k: v for k, v in X.items() if k != "data"}]}, "inputs[0]: expected `data`, or `parameters"),
        ({"inputs": [X], "outputs": {}}, "outputs: expected an array"),
        ({"inputs": [X], "outputs": [{"name": "z"}]}, "outputs[0].name: no output is named 'z'; expected one of y0,"),
        ({"inputs": [X], "outputs": [{"name": "y0@shade"}]}, "outputs[0].name: no output is named 'y0@shade'"),
        ({"inputs": [X], "outputs": [{"name": "disagreement.luck"}]}, "no output is named 'disagreement.luck'"),
        ({"inputs": [X], "outputs": [{}]}, "outputs[0].name: expected the name of an output, got nothing"),
        (
            {"inputs": [X], "outputs": [{"name": "y0", "parameters": {"classification": 0}}]},
            "outputs[0].parameters.classification: expected an integer from 1",
        ),
        (
            {"inputs": [X], "outputs": [{"name": "y0", "parameters": {"shared_memory_region": "r"}}]},
            "outputs[0].parameters.shared_memory_byte_size: missing",
        ),
        (
            {"inputs": [X], "outputs": [{"name": "y0", "parameters": {"binary_data": 1}}]},
            "outputs[0].parameters.binary_data: expected true or false, got 1",
        ),
        ({"inputs": [X], "parameters": 1}, "parameters: expected a JSON object, got a number"),
        ({"inputs": [X], "parameters": {"priority": -1}}, "parameters.priority: expected an integer from 0"),
        ({"inputs": [X], "parameters": {"timeout": -1}}, "parameters.timeout: expected microseconds, above 0"),
        ({"inputs": [X], "parameters": {"timeout": True}}, "parameters.timeout: expected microseconds, above 0"),
        ({"inputs": [X], "parameters": {"min_members": 3}}, "parameters.min_members: expected an integer from 1 to 2"),
        ({"inputs": [X], "parameters": {"min_members": 1}}, "a quorum needs min_members and deadline; add deadline"),
        ({"inputs": [X], "parameters": {"deadline": 5}}, "a quorum needs min_members and deadline; add min_members"),
        ({"inputs": [X], "parameters": {"return_members": "yes"}}, "parameters.return_members: expected true or false"),
    ],
)
def test_invalid_request_error_names_the_field(parser: RequestParser, document: object, message: str) -> None:
    assert message in parse_error(parser, document)


def test_invalid_json_is_rejected(parser: RequestParser) -> None:
    for raw in (b"", b"{", b"\xff", b"[" * 5000, b"NaN" + b"[" * 5000):
        with pytest.raises(RequestError, match="not valid JSON"):
            parser.parse(raw)


def test_long_value_is_truncated_in_error(parser: RequestParser) -> None:
    assert len(parse_error(parser, {"inputs": [X | {"datatype": "F" * 10_000}]})) < 300


def test_options_are_converted_to_seconds(parser: RequestParser) -> None:
    parameters = {"priority": 2, "timeout": 250_000, "min_members": 1, "deadline": 20, "unknown": "passes"}
    options = parse(parser, {"inputs": [X], "parameters": parameters}).options
    assert (options.priority, options.timeout, options.min_members, options.deadline) == (2, 0.25, 1, 0.02)


def test_timeout_is_capped_at_server_limit(parser: RequestParser) -> None:
    assert parse(parser, {"inputs": [X], "parameters": {"timeout": 3_000_000_000}}).options.timeout == 30


@pytest.mark.parametrize(
    "parameters", [{"min_members": 1, "deadline": 5}, {"min_members": 2}, {"deadline": 5}], ids=str
)
def test_stacking_rejects_quorum_parameters(configure: Configure, parameters: dict[str, int]) -> None:
    combination = {"rule": "Stacking", "model": {"uri": "file:///top.onnx", "format": "ONNX"}}
    parser = RequestParser(configure(combination=combination), max_rows=8)
    assert "rule Stacking needs every member" in parse_error(parser, {"inputs": [X], "parameters": parameters})
    assert parse(parser, {"inputs": [X], "parameters": {"timeout": 5000}}).options.timeout == 0.005


def test_partial_quorum_overrides_configured_quorum(configure: Configure) -> None:
    serving = {"quorum": {"minMembers": 1, "deadlineMs": 50}}
    parser = RequestParser(configure(serving=serving), max_rows=8)
    assert parse(parser, {"inputs": [X], "parameters": {"min_members": 2}}).options.min_members == 2
    assert parse(parser, {"inputs": [X], "parameters": {"deadline": 10}}).options.deadline == 0.01


def test_outputs_and_encodings_are_selected(parser: RequestParser) -> None:
    outputs = [
        {"name": "disagreement.variance"},
        {"name": "y0@b", "parameters": {"binary_data": False}},
        {"name": "y0"},
    ]
    request = parse(parser, {"inputs": [X], "outputs": outputs, "parameters": {"binary_data_output": True}})
    assert [(c.name, c.binary, c.member, c.signal) for c in request.outputs] == [
        ("disagreement.variance", True, None, "variance"),
        ("y0@b", False, "b", None),
        ("y0", True, None, None),
    ]
    assert request.options.disagreement


def test_member_and_disagreement_outputs_are_appended(parser: RequestParser) -> None:
    parameters = {"return_members": True, "disagreement": True}
    request = parse(parser, {"inputs": [X], "parameters": parameters})
    names = [choice.name for choice in request.outputs]
    assert names[:3] == ["y0", "y0@a", "y0@b"]
    assert names[3:] == [
        f"disagreement.{signal}" for signal in ("variance", "predictive_entropy", "mutual_information", "vote_margin")
    ]


def test_inputs_may_come_in_any_order(configure: Configure) -> None:
    inputs = [
        {"name": "image", "datatype": "UINT8", "shape": [-1, 2], "maxLength": 5},
        {"name": "mask", "datatype": "BOOL", "shape": [3]},
    ]
    parser = RequestParser(configure(inputs), max_rows=8)
    mask = {"name": "mask", "shape": [2, 3], "datatype": "BOOL", "parameters": {"binary_data_size": 6}}
    image = {"name": "image", "shape": [2, 5, 2], "datatype": "UINT8", "parameters": {"binary_data_size": 20}}
    request = parse(parser, {"inputs": [mask, image]})
    assert (request.shapes, request.binary, request.binary_bytes) == (((5, 2), (3,)), (1, 0), 26)
    assert "inputs: missing mask" in parse_error(parser, {"inputs": [image]})
    assert "expected 2 rows like the previous inputs, got 1" in parse_error(
        parser, {"inputs": [mask, image | {"shape": [1, 5, 2]}]}
    )
    assert "for input 'image', got [2, 6, 2]; `maxLength` in the manifest is the upper bound" in parse_error(
        parser, {"inputs": [mask, image | {"shape": [2, 6, 2]}]}
    )


def test_raw_request_is_one_row_with_one_variable_dimension(configure: Configure) -> None:
    fixed = RequestParser(configure(), max_rows=8)
    assert fixed.parse_raw(8).shapes == ((2,),)
    variable = RequestParser(
        configure([{"name": "x", "datatype": "FP32", "shape": [-1, 2], "maxLength": 3}]), max_rows=8
    )
    assert variable.parse_raw(24).shapes == ((3, 2),)
    assert all(choice.binary for choice in variable.parse_raw(24).outputs)
    for parser, size in ((fixed, 16), (fixed, 7), (fixed, 0), (variable, 32), (variable, 12), (variable, 0)):
        with pytest.raises(RequestError, match="expected one row of input 'x'"):
            parser.parse_raw(size)


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_mangled_request_raises_only_request_error(parser: RequestParser, data: st.DataObject) -> None:
    tensor = dict(X)
    document: dict[str, Any] = {"inputs": [tensor], "outputs": [{"name": "y0"}], "parameters": {"priority": 1}}
    for _ in range(data.draw(st.integers(1, 3))):
        place = data.draw(st.sampled_from([tensor, document, document["outputs"], document["parameters"]]))
        value = data.draw(json_values)
        if isinstance(place, list):
            place.append(value)
        else:
            names = ["name", "shape", "datatype", "data", "parameters", "inputs", "outputs", "id", "timeout"]
            place[data.draw(st.sampled_from(names))] = value
        if not isinstance(document["outputs"], list) or not isinstance(document["parameters"], dict):
            break
    try:
        raw = json.dumps(document).encode()
    except ValueError:
        return
    try:
        request = parser.parse(raw)
    except RequestError as error:
        assert error.status == 400 and error.message
    else:
        assert 1 <= request.rows <= 8


def test_too_many_outputs_are_rejected(parser: RequestParser) -> None:
    requested = [{"name": f"y0@{name}"} for name in "ab"]
    signals = [{"name": f"disagreement.{name}"} for name in SIGNALS]
    everything = [{"name": "y0"}, {"name": "label"}, *requested, *signals]
    assert len(parse(parser, {"inputs": [X], "outputs": everything}).outputs) == len(everything)
    said = parse_error(parser, {"inputs": [X], "outputs": [*everything, {"name": "y0"}]})
    assert said.startswith(f"outputs: expected at most {len(everything)}")


def test_typo_check_is_bounded(parser: RequestParser) -> None:
    """Checking all of them would delay other requests."""
    near = {f"timeout{i}": 0 for i in range(5000)}
    hint = parse(parser, {"inputs": [X], "parameters": near}).hint
    assert hint.startswith("parameter 'timeout0' is unknown: 'timeout'?") and len(hint) < 1000


def test_nan_literal_is_accepted(parser: RequestParser) -> None:
    request = parser.parse(json.dumps({"inputs": [X | {"data": [1.5, math.nan]}]}).encode())
    ((_, values),) = request.arrays
    assert values[0] == 1.5 and math.isnan(values[1])
    with pytest.raises(RequestError, match="not valid JSON"):
        parser.parse(b'{"inputs": [NaN}')


def test_large_request_accepts_missing_values(configure: Configure) -> None:
    parser = RequestParser(configure(), max_rows=50_000)
    data = [1.5, math.nan, None, 2.0] * 10_000
    request = parser.parse(json.dumps({"inputs": [X | {"shape": [20_000, 2], "data": data}]}).encode())
    found = request.arrays[0][1].reshape(-1, 4)
    assert np.array_equal(found, np.tile(np.array([1.5, np.nan, np.nan, 2], "f4"), (10_000, 1)), equal_nan=True)
