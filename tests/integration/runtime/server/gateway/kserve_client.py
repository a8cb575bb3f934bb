"""Exercises a server with KServe's client, in a separate process because its protobuf names clash with Triton's.

Usage: `python kserve_client.py http URL` or `python kserve_client.py grpc ADDRESS`.
"""

from __future__ import annotations

import asyncio
import sys
from itertools import product

import numpy as np
from httpx import HTTPStatusError
from kserve import InferenceGRPCClient, InferenceRESTClient, InferInput, InferRequest, RESTConfig
from kserve.protocol.infer_type import RequestedOutput

VALUES = np.arange(8, dtype=np.float32).reshape(2, 4)


async def over_http(url: str) -> None:
    """Check JSON and binary inference, health, and an error."""
    client = InferenceRESTClient(RESTConfig(protocol="v2", retries=0))
    for binary_in, binary_out in product((True, False), repeat=2):
        given = InferInput("x", [2, 4], "FP32")
        given.set_data_from_numpy(VALUES, binary_data=binary_in)
        requested = [RequestedOutput("y", parameters={"binary_data": binary_out})]
        request = InferRequest(model_name="digits", infer_inputs=[given], request_id="9", request_outputs=requested)
        response = await client.infer(url, request, model_name="digits")
        np.testing.assert_array_equal(response.outputs[0].as_numpy(), VALUES + 1)
        assert (response.id, response.model_name) == ("9", "digits")

    assert await client.is_server_live(url)
    assert await client.is_server_ready(url)
    assert await client.is_model_ready(url, "digits")
    assert not await client.is_model_ready(url, "other")

    given = InferInput("z", [2, 4], "FP32")
    given.set_data_from_numpy(VALUES)
    try:
        await client.infer(url, InferRequest(model_name="digits", infer_inputs=[given]), model_name="digits")
    except HTTPStatusError as error:
        assert error.response.status_code == 400
        assert "expected one of x" in error.response.json()["error"]
    else:
        raise AssertionError("an unknown input was accepted")
    await over_v1(url)


async def over_v1(url: str) -> None:
    """Check inference and health with the client's default protocol."""
    async with InferenceRESTClient() as client:
        response = await client.infer(url, {"instances": VALUES.tolist()}, model_name="digits")
        assert response == {"predictions": (VALUES + 1).tolist()}
        assert await client.is_server_live(url)
        assert await client.is_model_ready(url, "digits")


async def over_grpc(address: str) -> None:
    """Check typed and raw contents, and readiness."""
    async with InferenceGRPCClient(address, timeout=20) as client:
        assert await client.is_server_ready()
        assert await client.is_model_ready("digits")
        raw, typed = InferInput("x", [2, 4], "FP32"), InferInput("x", [2, 4], "FP32", data=VALUES.ravel().tolist())
        raw.set_data_from_numpy(VALUES, binary_data=True)
        for tensor in (raw, typed):
            answer = await client.infer(InferRequest("digits", [tensor]))
            np.testing.assert_array_equal(answer.outputs[0].as_numpy(), VALUES + 1)


if __name__ == "__main__":
    asyncio.run({"http": over_http, "grpc": over_grpc}[sys.argv[1]](sys.argv[2]))
