"""Between gRPC's messages and what the gateway takes and gives: JSON with the tensors behind it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import orjson
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype
from ensemble_runtime.gateway.errors import bad_request
from ensemble_runtime.gateway.grpc.messages import message_class
from ensemble_runtime.gateway.response import Response
from ensemble_runtime.util.wire_elements import encode_texts

_CONTENTS = {
    Datatype.BOOL: "bool_contents",
    **dict.fromkeys((Datatype.INT8, Datatype.INT16, Datatype.INT32), "int_contents"),
    Datatype.INT64: "int64_contents",
    **dict.fromkeys((Datatype.UINT8, Datatype.UINT16, Datatype.UINT32), "uint_contents"),
    Datatype.UINT64: "uint64_contents",
    Datatype.FP32: "fp32_contents",
    Datatype.FP64: "fp64_contents",
    Datatype.BYTES: "bytes_contents",
}
"""Where the protocol has values of each type that are not sent raw; FP16 and BF16 come only so."""

_PIECE = 16_384
_SHARED = "shared_memory_region"
_Response = message_class("inference.ModelInferResponse")
_Parameter = message_class("inference.InferParameter")


def to_body(request: Any, apart: Sequence[memoryview] = ()) -> tuple[bytes, list[bytes]]:
    """A `ModelInferRequest` as JSON, and the tensors that follow it; `apart`: raw ones that are not within it.

    The request's id stays out, so that the JSON of like requests is the same, and parsed once.

    Raises:
        RefusedError: What was sent is not what the protocol has; the rest is seen when the JSON is parsed.
    """
    raw, sent = apart or request.raw_input_contents, [t for t in request.inputs if _SHARED not in t.parameters]
    if raw and len(raw) != len(sent):
        raise bad_request(f"raw_input_contents: got {len(raw)}, expected one for each of {len(sent)} inputs")
    tensors = list(raw) if raw else [_packed(tensor) for tensor in sent]
    sizes = iter(tensors)
    document: dict[str, Any] = {
        "parameters": {**_plain(request.parameters), "binary_data_output": True},
        "inputs": [
            {
                "name": tensor.name,
                "datatype": tensor.datatype,
                "shape": list(tensor.shape),
                "parameters": _plain(tensor.parameters)
                | ({} if _SHARED in tensor.parameters else {"binary_data_size": len(next(sizes))}),
            }
            for tensor in request.inputs
        ],
    }
    if request.outputs:
        document["outputs"] = [{"name": o.name, "parameters": _plain(o.parameters)} for o in request.outputs]
    return orjson.dumps(document), tensors


def to_response(answer: Response, request_id: str) -> Any:
    """A `ModelInferResponse` of an answer with a prediction."""
    json, *tensors = answer.parts
    document, raw = orjson.loads(json), map(bytes, tensors)
    response = _Response(model_name=document["model_name"], model_version=document["model_version"], id=request_id)
    _put(response.parameters, document.get("parameters", {}))
    for output in document["outputs"]:
        parameters = output.get("parameters", {})
        sent = parameters.pop("binary_data_size", None) is not None  # but for what is in shared memory
        tensor = response.outputs.add(name=output["name"], datatype=output["datatype"], shape=output["shape"])
        _put(tensor.parameters, parameters)
        response.raw_output_contents.append(next(raw) if sent else b"")
    return response


def _packed(tensor: Any) -> bytes:
    """Values that came one by one, as the bytes that they would have been sent as."""
    try:
        datatype = Datatype(tensor.datatype)
    except ValueError:
        raise bad_request(f"inputs: '{tensor.name[:80]}' has the unknown datatype '{tensor.datatype[:80]}'") from None
    place = _CONTENTS.get(datatype)
    if place is None:
        raise bad_request(f"inputs: {datatype} values of '{tensor.name[:80]}' are sent in raw_input_contents alone")
    values, dtype = getattr(tensor.contents, place), np.dtype(datatype.numpy)
    if datatype is Datatype.BYTES:
        return encode_texts(values)
    array = _array(values, np.int64 if place == "int_contents" else np.uint64 if place == "uint_contents" else dtype)
    cast = array.astype(dtype)
    if (cast != array).any() and dtype.kind in "iu":
        raise bad_request(f"inputs: '{tensor.name[:80]}' holds a number that is no {datatype}")
    return cast.tobytes()


def _array(values: Sequence[Any], dtype: Any) -> NDArray[Any]:
    """Numbers in an array; each piece of many holds the interpreter's lock for a millisecond."""
    if len(values) <= _PIECE:
        return np.array(values, dtype)
    return np.concatenate([np.array(values[at : at + _PIECE], dtype) for at in range(0, len(values), _PIECE)])


def _plain(parameters: Mapping[str, Any]) -> dict[str, Any]:
    chosen = ((name, value, value.WhichOneof("parameter_choice")) for name, value in parameters.items())
    return {name: getattr(value, choice) for name, value, choice in chosen if choice is not None}


def _put(parameters: Any, values: Mapping[str, Any]) -> None:
    for name, value in values.items():
        kind = {bool: "bool_param", int: "int64_param", float: "double_param"}.get(type(value), "string_param")
        parameters[name].CopyFrom(_Parameter(**{kind: value}))
