"""The packaged protobuf descriptors match the .proto files and Triton's definitions."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

from tritonclient.grpc import service_pb2

from ensemble_runtime.server.gateway.grpc import messages


def test_descriptor_set_is_up_to_date(tmp_path: Path) -> None:
    directory, output = Path(messages.__file__).parent, tmp_path / "descriptors.binpb"
    command = ["-m", "grpc_tools.protoc", "-I.", f"--descriptor_set_out={output}", "inference.proto", "health.proto"]
    subprocess.run([sys.executable, *command], cwd=directory, check=True)
    assert output.read_bytes() == (directory / output.name).read_bytes()


def assert_compatible(ours: Any, theirs: Any) -> None:
    for field in ours.fields:
        other = theirs.fields_by_name[field.name]
        assert (field.number, field.type, field.is_repeated) == (other.number, other.type, other.is_repeated), (
            field.full_name
        )
        if field.message_type is not None:
            assert_compatible(field.message_type, other.message_type)
        if field.enum_type is not None:
            assert all(
                value.number == other.enum_type.values_by_name[value.name].number for value in field.enum_type.values
            )


def test_messages_are_wire_compatible_with_triton() -> None:
    triton = service_pb2.DESCRIPTOR.services_by_name["GRPCInferenceService"]
    methods = messages.POOL.FindServiceByName(messages.INFERENCE_SERVICE).methods
    assert len(methods) == 15
    for method in methods:
        assert_compatible(method.input_type, triton.methods_by_name[method.name].input_type)
        assert_compatible(method.output_type, triton.methods_by_name[method.name].output_type)
