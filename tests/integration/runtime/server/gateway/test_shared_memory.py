"""The system shared memory extension, tested with tritonclient."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.http
import tritonclient.utils.shared_memory as shared
from tritonclient.utils import InferenceServerException

from ensemble_runtime.server.gateway.errors import RequestError
from ensemble_runtime.server.gateway.protocol.shared_memory import RegionSlice, SharedMemoryRegistry
from support.testbed.processes import free_ports

Start = Callable[..., Any]
ROWS = np.arange(8, dtype=np.float32).reshape(2, 4)
KEY = f"/ensembles-test-{os.getpid()}"


@pytest.fixture
def region() -> Iterator[Any]:
    """A 128-byte region with the input at offset 0 and space for the output at offset 64."""
    made = shared.create_shared_memory_region("ours", KEY, 128)
    shared.set_shared_memory_region(made, [ROWS])
    yield made
    shared.destroy_shared_memory_region(made)


@pytest.fixture(params=[tritonclient.http, tritonclient.grpc], ids=["http", "grpc"])
def triton_client(request: pytest.FixtureRequest, start: Start) -> Iterator[tuple[ModuleType, Any]]:
    """A tritonclient module and client, for HTTP or gRPC."""
    (port,) = free_ports(1)
    served = start(serving={"sharedMemory": True, "grpcPort": port})
    assert served.get("/v2/health/ready").status == 200
    address = served.url if request.param is tritonclient.http else f"127.0.0.1:{port}"
    with request.param.InferenceServerClient(address) as client:
        yield request.param, client


def test_inputs_and_outputs_use_shared_memory(triton_client: tuple[ModuleType, Any], region: Any) -> None:
    triton, client = triton_client
    client.register_system_shared_memory("ours", KEY, 128)
    x, y = triton.InferInput("x", [2, 4], "FP32"), triton.InferRequestedOutput("y")
    x.set_shared_memory("ours", 32)
    y.set_shared_memory("ours", 32, offset=64)
    for _ in range(2):
        response = client.infer("digits", [x], outputs=[y])
        np.testing.assert_array_equal(shared.get_contents_as_numpy(region, np.float32, [2, 4], 64), ROWS + 1)
    output = response.get_output("y")
    assert "shared_memory_region" in (output["parameters"] if isinstance(output, dict) else output.parameters)
    plain = client.infer("digits", [x]).as_numpy("y")
    np.testing.assert_array_equal(plain, ROWS + 1)

    status = client.get_system_shared_memory_status()
    names = [one["name"] for one in status] if isinstance(status, list) else list(status.regions)
    assert names == ["ours"]
    client.unregister_system_shared_memory("ours")
    with pytest.raises(InferenceServerException, match="no region 'ours' is registered"):
        client.infer("digits", [x])


def test_output_larger_than_its_slice_is_rejected(triton_client: tuple[ModuleType, Any], region: Any) -> None:
    triton, client = triton_client
    client.register_system_shared_memory("ours", KEY, 64, offset=64)
    x, y = triton.InferInput("x", [2, 4], "FP32"), triton.InferRequestedOutput("y")
    x.set_data_from_numpy(ROWS)
    y.set_shared_memory("ours", 16)
    with pytest.raises(InferenceServerException, match=r"16 bytes.* needs 32"):
        client.infer("digits", [x], outputs=[y])


def test_shared_memory_is_disabled_by_default(start: Start, region: Any) -> None:
    with tritonclient.http.InferenceServerClient(start().url) as client:
        client.unregister_system_shared_memory()  # Triton's examples start with this
        assert client.get_system_shared_memory_status() == []
        with pytest.raises(InferenceServerException, match=r"serving\.sharedMemory"):
            client.register_system_shared_memory("ours", KEY, 128)


def test_truncated_region_raises_request_error(region: Any) -> None:
    regions = SharedMemoryRegistry(enabled=True)
    regions.register("ours", KEY, 0, 128)
    os.truncate(f"/dev/shm{KEY}", 16)
    with pytest.raises(RequestError, match="truncated"):
        regions.read(RegionSlice("ours", 0, 32), memoryview(bytearray(32)))
    with pytest.raises(RequestError, match="truncated"):
        regions.write(RegionSlice("ours", 0, 32), memoryview(bytes(32)))
    regions.unregister()


@pytest.mark.parametrize("key", ["", "/", ".", "..", "/..", "../shm/x", "/a/b", "a\0b", "x" * 300])
def test_invalid_key_is_rejected(key: str) -> None:
    with pytest.raises(RequestError, match="expected the name of a shared memory object"):
        SharedMemoryRegistry(enabled=True).register("r", key, 0, 1)


def test_symlinks_and_directories_are_rejected(tmp_path: Path) -> None:
    link, folder = Path(f"/dev/shm{KEY}-link"), Path(f"/dev/shm{KEY}-folder")
    (tmp_path / "secret").write_text("secret")
    link.symlink_to(tmp_path / "secret")
    folder.mkdir()
    try:
        for key in (link.name, folder.name):
            with pytest.raises(RequestError, match="cannot be opened"):
                SharedMemoryRegistry(enabled=True).register("r", key, 0, 1)
    finally:
        link.unlink()
        folder.rmdir()
