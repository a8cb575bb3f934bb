"""grpcio on uvloop, with a `ModelInfer` handler that returns an empty message: `python grpc_empty_server.py PORT`."""

from __future__ import annotations

import sys

import grpc
import uvloop


async def infer(request: bytes, context: object) -> bytes:
    """Return an empty message, without parsing the request."""
    return b""


async def serve(port: int) -> None:
    """Serve with grpcio's default options until the process is stopped."""
    server = grpc.aio.server()
    methods = {"ModelInfer": grpc.unary_unary_rpc_method_handler(infer)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("inference.GRPCInferenceService", methods)])
    server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    await server.wait_for_termination()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1])))
