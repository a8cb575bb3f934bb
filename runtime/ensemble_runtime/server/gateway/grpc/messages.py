"""Protobuf messages of the gRPC services, and their conversion to and from the HTTP binary tensor format.

The descriptors live in a private pool, because tritonclient and kserve register the same names in the default pool and
may be imported in the same process. After editing a .proto file, run this command in this directory:

    python -m grpc_tools.protoc -I. --descriptor_set_out=descriptors.binpb inference.proto health.proto
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache, lru_cache
from importlib.resources import files
from typing import Any

import numpy as np
import orjson
from google.protobuf import text_format
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha import reflection_pb2
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype
from ensemble_runtime.server.gateway.errors import bad_request
from ensemble_runtime.server.gateway.response import CHUNK_ELEMENTS, Response
from ensemble_runtime.util.wire_elements import encode_texts

INFERENCE_SERVICE = "inference.GRPCInferenceService"
HEALTH_SERVICE = "grpc.health.v1.Health"
REFLECTION_SERVICES = ("grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection")
"""Both versions have the same messages."""
INFER_REQUEST = "inference.ModelInferRequest"
INFER_RESPONSE = "inference.ModelInferResponse"
REFLECTION_REQUEST = "grpc.reflection.v1alpha.ServerReflectionRequest"

_CONTENTS_FIELDS = {
    Datatype.BOOL: "bool_contents",
    **dict.fromkeys((Datatype.INT8, Datatype.INT16, Datatype.INT32), "int_contents"),
    Datatype.INT64: "int64_contents",
    **dict.fromkeys((Datatype.UINT8, Datatype.UINT16, Datatype.UINT32), "uint_contents"),
    Datatype.UINT64: "uint64_contents",
    Datatype.FP32: "fp32_contents",
    Datatype.FP64: "fp64_contents",
    Datatype.BYTES: "bytes_contents",
}
"""The `InferTensorContents` field of each datatype. FP16 and BF16 can only be sent as raw contents."""
_PARAMETER_FIELDS = {bool: "bool_param", int: "int64_param", float: "double_param"}
_REGION_PARAMETER = "shared_memory_region"
_CACHE_ENTRIES = 256
_MAX_CACHED_BYTES = 16_384
"""Clients repeat everything but IDs and tensor contents. The conversion of that part is cached up to this size."""


def _load_pool() -> DescriptorPool:
    pool = DescriptorPool()
    serialized = files("ensemble_runtime.server.gateway.grpc").joinpath("descriptors.binpb").read_bytes()
    for file in FileDescriptorSet.FromString(serialized).file:
        pool.AddSerializedFile(file.SerializeToString())
    reflection = text_format.MessageToString(FileDescriptorProto.FromString(reflection_pb2.DESCRIPTOR.serialized_pb))
    for text in (reflection, reflection.replace("v1alpha", "v1")):
        pool.AddSerializedFile(text_format.Parse(text, FileDescriptorProto()).SerializeToString())
    return pool


POOL = _load_pool()


@cache
def message_class(name: str) -> Any:
    """Return the message class with this fully qualified name."""
    if name == REFLECTION_REQUEST:  # the reflection library accepts only its own class
        return reflection_pb2.ServerReflectionRequest
    return GetMessageClass(POOL.FindMessageTypeByName(name))


def parse_message(name: str, raw: bytes) -> Any:
    """Deserialize a message of the named type.

    Raises:
        RequestError: The bytes are not such a message.
    """
    try:
        return message_class(name).FromString(raw)
    except DecodeError as error:
        raise bad_request(f"the message is not a valid {name}: {error}") from None


def to_http_body(request: Any) -> list[bytes]:
    """Convert a `ModelInferRequest` to a JSON header followed by its binary tensors.

    The header omits the request ID, so that similar requests hit the parse cache. The ID and the contents are
    removed from `request`.

    Raises:
        RequestError: The tensor contents violate the protocol. The JSON parser validates everything else.
    """
    tensors = request.raw_input_contents[:] or _take_typed_contents(request)
    request.ClearField("raw_input_contents")
    request.ClearField("id")
    description = request.SerializeToString()
    build = _build_header if len(description) <= _MAX_CACHED_BYTES else _build_header.__wrapped__
    return [build(description, tuple(map(len, tensors))), *tensors]


def _take_typed_contents(request: Any) -> list[bytes]:
    """Remove the typed contents from a request, and return them as raw contents."""
    tensors = []
    for tensor in request.inputs:
        if _REGION_PARAMETER not in tensor.parameters:
            tensors.append(_pack_contents(tensor))
            tensor.ClearField("contents")
    return tensors


@lru_cache(_CACHE_ENTRIES)
def _build_header(description: bytes, tensor_sizes: tuple[int, ...]) -> bytes:
    """Return the JSON header for a serialized request without its contents."""
    request = parse_message(INFER_REQUEST, description)
    inline = [tensor for tensor in request.inputs if _REGION_PARAMETER not in tensor.parameters]
    if len(tensor_sizes) != len(inline):
        raise bad_request(f"raw_input_contents: got {len(tensor_sizes)}, expected one for each of {len(inline)} inputs")
    if any(tensor.contents.ListFields() for tensor in inline):
        raise bad_request("inputs: got both contents and raw_input_contents, expected only one of them")
    sizes = iter(tensor_sizes)
    document: dict[str, Any] = {
        "parameters": {**_read_parameters(request.parameters), "binary_data_output": True},
        "inputs": [
            {
                "name": tensor.name,
                "datatype": tensor.datatype,
                "shape": list(tensor.shape),
                "parameters": _read_parameters(tensor.parameters)
                | ({} if _REGION_PARAMETER in tensor.parameters else {"binary_data_size": next(sizes)}),
            }
            for tensor in request.inputs
        ],
    }
    if request.outputs:
        document["outputs"] = [{"name": o.name, "parameters": _read_parameters(o.parameters)} for o in request.outputs]
    return orjson.dumps(document)


def to_infer_response(response: Response, request_id: str) -> Any:
    """Convert a successful response to a `ModelInferResponse`."""
    header, *tensors = response.parts
    describe = _describe_response if len(header) <= _MAX_CACHED_BYTES else _describe_response.__wrapped__
    description, in_shared_memory = describe(bytes(header))
    message = message_class(INFER_RESPONSE).FromString(description)
    if request_id:
        message.id = request_id
    for position in in_shared_memory:
        tensors.insert(position, b"")
    message.raw_output_contents.extend(map(bytes, tensors))
    return message


@lru_cache(_CACHE_ENTRIES)
def _describe_response(header: bytes) -> tuple[bytes, tuple[int, ...]]:
    """Return the serialized response without its contents, and the positions of the outputs in shared memory."""
    document = orjson.loads(header)
    message = message_class(INFER_RESPONSE)(
        model_name=document["model_name"], model_version=document["model_version"], id=document.get("id")
    )
    _write_parameters(message.parameters, document.get("parameters", {}))
    in_shared_memory = []
    for position, output in enumerate(document["outputs"]):
        parameters = output.get("parameters", {})
        if parameters.pop("binary_data_size", None) is None:
            in_shared_memory.append(position)
        tensor = message.outputs.add(name=output["name"], datatype=output["datatype"], shape=output["shape"])
        _write_parameters(tensor.parameters, parameters)
    return message.SerializeToString(), tuple(in_shared_memory)


def _pack_contents(tensor: Any) -> bytes:
    """Convert a tensor's typed contents to raw contents."""
    try:
        datatype = Datatype(tensor.datatype)
    except ValueError:
        raise bad_request(f"inputs: '{tensor.name[:80]}' has the unknown datatype '{tensor.datatype[:80]}'") from None
    field = _CONTENTS_FIELDS.get(datatype)
    if field is None:
        raise bad_request(f"inputs: {datatype} values of '{tensor.name[:80]}' must be sent in raw_input_contents")
    values, dtype = getattr(tensor.contents, field), np.dtype(datatype.numpy)
    if datatype is Datatype.BYTES:
        return encode_texts(values)
    array = _to_array(values, {"int_contents": np.int64, "uint_contents": np.uint64}.get(field, dtype))
    cast = array.astype(dtype)
    if (cast != array).any() and dtype.kind in "iu":
        raise bad_request(f"inputs: '{tensor.name[:80]}' has a value outside the range of {datatype}")
    return cast.tobytes()


def _to_array(values: Sequence[Any], dtype: Any) -> NDArray[Any]:
    """Convert a repeated field in chunks, each of which holds the GIL for about a millisecond."""
    if len(values) <= CHUNK_ELEMENTS:
        return np.array(values, dtype)
    starts = range(0, len(values), CHUNK_ELEMENTS)
    return np.concatenate([np.array(values[start : start + CHUNK_ELEMENTS], dtype) for start in starts])


def _read_parameters(parameters: Mapping[str, Any]) -> dict[str, Any]:
    choices = ((name, value, value.WhichOneof("parameter_choice")) for name, value in parameters.items())
    return {name: getattr(value, choice) for name, value, choice in choices if choice is not None}


def _write_parameters(parameters: Any, values: Mapping[str, Any]) -> None:
    for name, value in values.items():
        setattr(parameters[name], _PARAMETER_FIELDS.get(type(value), "string_param"), value)
