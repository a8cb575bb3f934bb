"""Messages of the Open Inference Protocol over gRPC, with Triton's additions, and of gRPC's health check.

They stand in a pool of their own: clients' libraries register the same names, and may be in the same process.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

INFERENCE_SERVICE = "inference.GRPCInferenceService"
HEALTH_SERVICE = "grpc.health.v1.Health"

_MODEL = ("string name", "string version")
_TENSOR = ("string name", "string datatype", "repeated int64 shape")
_PARAMETERS = "map:InferParameter parameters"
_REGION = ("string name", "string key", "uint64 offset", "uint64 byte_size")
_REPOSITORY = ("string repository_name", "string model_name", "map:ModelRepositoryParameter parameters")

_INFERENCE_MESSAGES = {
    "ServerLiveRequest": (),
    "ServerLiveResponse": ("bool live",),
    "ServerReadyRequest": (),
    "ServerReadyResponse": ("bool ready",),
    "ModelReadyRequest": _MODEL,
    "ModelReadyResponse": ("bool ready",),
    "ServerMetadataRequest": (),
    "ServerMetadataResponse": ("string name", "string version", "repeated string extensions"),
    "ModelMetadataRequest": _MODEL,
    "TensorMetadata": _TENSOR,
    "ModelMetadataResponse": (
        "string name",
        "repeated string versions",
        "string platform",
        "repeated TensorMetadata inputs",
        "repeated TensorMetadata outputs",
    ),
    # Of these and of the next one field is set.
    "InferParameter": (
        "bool bool_param",
        "int64 int64_param",
        "string string_param",
        "double double_param",
        "uint64 uint64_param",
    ),
    "ModelRepositoryParameter": ("bool bool_param", "int64 int64_param", "string string_param", "bytes bytes_param"),
    "InferTensorContents": (
        "repeated bool bool_contents",
        "repeated int32 int_contents",
        "repeated int64 int64_contents",
        "repeated uint32 uint_contents",
        "repeated uint64 uint64_contents",
        "repeated float fp32_contents",
        "repeated double fp64_contents",
        "repeated bytes bytes_contents",
    ),
    "InferTensor": (*_TENSOR, _PARAMETERS, "InferTensorContents contents"),
    "InferRequestedOutput": ("string name", _PARAMETERS),
    "ModelInferRequest": (
        "string model_name",
        "string model_version",
        "string id",
        _PARAMETERS,
        "repeated InferTensor inputs",
        "repeated InferRequestedOutput outputs",
        "repeated bytes raw_input_contents",
    ),
    "ModelInferResponse": (
        "string model_name",
        "string model_version",
        "string id",
        _PARAMETERS,
        "repeated InferTensor outputs",
        "repeated bytes raw_output_contents",
    ),
    "ModelStreamInferResponse": ("string error_message", "ModelInferResponse infer_response"),
    "RepositoryIndexRequest": ("string repository_name", "bool ready"),
    "ModelIndex": ("string name", "string version", "string state", "string reason"),
    "RepositoryIndexResponse": ("repeated ModelIndex models",),
    "RepositoryModelLoadRequest": _REPOSITORY,
    "RepositoryModelLoadResponse": (),
    "RepositoryModelUnloadRequest": _REPOSITORY,
    "RepositoryModelUnloadResponse": (),
    "ModelConfigRequest": _MODEL,
    "ModelInput": ("string name", "DataType data_type", "repeated int64 dims=4"),
    "ModelOutput": ("string name", "DataType data_type", "repeated int64 dims"),
    "ModelInstanceGroup": ("string name", "int32 count", "InstanceKind kind=4"),
    "ModelParameter": ("string string_value",),
    "ModelConfig": (
        "string name",
        "string platform",
        "int32 max_batch_size=4",
        "repeated ModelInput input=5",
        "repeated ModelOutput output=6",
        "repeated ModelInstanceGroup instance_group=7",
        "map:ModelParameter parameters=14",
    ),
    "ModelConfigResponse": ("ModelConfig config",),
    "ModelStatisticsRequest": _MODEL,
    "StatisticDuration": ("uint64 count", "uint64 ns"),
    "InferStatistics": (
        "StatisticDuration success",
        "StatisticDuration fail",
        "StatisticDuration queue",
        "StatisticDuration compute_input",
        "StatisticDuration compute_infer",
        "StatisticDuration compute_output",
        "StatisticDuration cache_hit",
        "StatisticDuration cache_miss",
    ),
    "ModelStatistics": (
        *_MODEL,
        "uint64 last_inference",
        "uint64 inference_count",
        "uint64 execution_count",
        "InferStatistics inference_stats",
    ),
    "ModelStatisticsResponse": ("repeated ModelStatistics model_stats",),
    "RegionStatus": _REGION,
    "SystemSharedMemoryStatusRequest": ("string name",),
    "SystemSharedMemoryStatusResponse": ("map:RegionStatus regions",),
    "SystemSharedMemoryRegisterRequest": _REGION,
    "SystemSharedMemoryRegisterResponse": (),
    "SystemSharedMemoryUnregisterRequest": ("string name",),
    "SystemSharedMemoryUnregisterResponse": (),
}
"""Fields by message; a field's number is its place, from 1, where none is stated."""

_HEALTH_MESSAGES = {"HealthCheckRequest": ("string service",), "HealthCheckResponse": ("ServingStatus status",)}
SERVING_STATUS = ("UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN")
_DATA_TYPES = "INVALID BOOL UINT8 UINT16 UINT32 UINT64 INT8 INT16 INT32 INT64 FP16 FP32 FP64 STRING BF16"

_INFERENCE_ENUMS = {
    "DataType": [f"TYPE_{name}" for name in _DATA_TYPES.split()],
    "InstanceKind": ("KIND_AUTO", "KIND_GPU", "KIND_CPU", "KIND_MODEL"),
}
_HEALTH_ENUMS = {"ServingStatus": SERVING_STATUS}
_ENUMS = {*_INFERENCE_ENUMS, *_HEALTH_ENUMS}

_INFERENCE_METHODS = (
    "ServerLive",
    "ServerReady",
    "ModelReady",
    "ServerMetadata",
    "ModelMetadata",
    "ModelInfer",
    "ModelStreamInfer",
    "ModelConfig",
    "ModelStatistics",
    "RepositoryIndex",
    "RepositoryModelLoad",
    "RepositoryModelUnload",
    "SystemSharedMemoryStatus",
    "SystemSharedMemoryRegister",
    "SystemSharedMemoryUnregister",
)


def _file(
    package: str, messages: Mapping[str, Sequence[str]], enums: Mapping[str, Sequence[str]]
) -> FileDescriptorProto:
    """The messages as protoc would describe them."""
    file = FileDescriptorProto(name=f"{package}.proto", package=package, syntax="proto3")
    for name, fields in messages.items():
        message = file.message_type.add(name=name)
        for number, text in enumerate(fields, start=1):
            _add_field(package, message, number, text)
    for name, values in enums.items():
        enum = file.enum_type.add(name=name)
        for number, value in enumerate(values):
            enum.value.add(name=value, number=number)
    return file


def _add_field(package: str, message: DescriptorProto, number: int, text: str) -> None:
    *labels, kind, stated = text.split(" ")
    name, _, elsewhere = stated.partition("=")
    field = message.field.add(name=name, number=int(elsewhere or number))
    field.label = FieldDescriptorProto.LABEL_REPEATED if labels else FieldDescriptorProto.LABEL_OPTIONAL
    if kind.startswith("map:"):
        entry = message.nested_type.add(name=f"{name.title()}Entry")
        entry.options.map_entry = True
        _add_field(package, entry, 1, "string key")
        _add_field(package, entry, 2, f"{kind[4:]} value")
        field.label = FieldDescriptorProto.LABEL_REPEATED
        field.type = FieldDescriptorProto.TYPE_MESSAGE
        field.type_name = f".{package}.{message.name}.{entry.name}"
    elif kind in _ENUMS:
        field.type, field.type_name = FieldDescriptorProto.TYPE_ENUM, f".{package}.{kind}"
    elif kind[0].isupper():
        field.type, field.type_name = FieldDescriptorProto.TYPE_MESSAGE, f".{package}.{kind}"
    else:
        field.type = FieldDescriptorProto.Type.Value(f"TYPE_{kind.upper()}")
    if message.name in ("InferParameter", "ModelRepositoryParameter"):
        if not message.oneof_decl:
            message.oneof_decl.add(name="parameter_choice")
        field.oneof_index = 0


def _described() -> tuple[FileDescriptorProto, FileDescriptorProto]:
    inference = _file("inference", _INFERENCE_MESSAGES, _INFERENCE_ENUMS)
    service = inference.service.add(name=INFERENCE_SERVICE.rpartition(".")[2])
    for name in _INFERENCE_METHODS:
        streams = name == "ModelStreamInfer"
        request = "ModelInferRequest" if streams else f"{name}Request"
        service.method.add(
            name=name,
            input_type=f".inference.{request}",
            output_type=f".inference.{name}Response",
            client_streaming=streams,
            server_streaming=streams,
        )
    health = _file("grpc.health.v1", _HEALTH_MESSAGES, _HEALTH_ENUMS)
    service = health.service.add(name="Health")
    for name, streams in (("Check", False), ("Watch", True)):
        types = {
            "input_type": ".grpc.health.v1.HealthCheckRequest",
            "output_type": ".grpc.health.v1.HealthCheckResponse",
        }
        service.method.add(name=name, server_streaming=streams, **types)
    return inference, health


POOL = DescriptorPool()
for _one in _described():
    POOL.AddSerializedFile(_one.SerializeToString())


def message_class(name: str) -> Any:
    """The class of a message, by its full name."""
    return GetMessageClass(POOL.FindMessageTypeByName(name))
