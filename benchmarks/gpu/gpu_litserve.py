"""A variant of gpu.py: LitServe with dynamic batching and one worker.

Usage: `python -m benchmarks.gpu.gpu_litserve WORK PORT`.
"""

import sys
from typing import Annotated

import litserve
from fastapi import Body, Response

from benchmarks.gpu.gpu_cases import Work, read
from benchmarks.gpu.gpu_members import Members

WAIT = 0.002
"""Seconds that a batch waits for more requests."""


class Ensemble(litserve.LitAPI):
    """The members, in LitServe's worker process."""

    def __init__(self, work: Work) -> None:
        super().__init__(max_batch_size=work.requests, batch_timeout=WAIT if work.requests > 1 else 0.0)
        self._work = work

    def setup(self, device: str) -> None:
        """Load the members."""
        self._members = Members(self._work)

    def decode_request(self, request: Annotated[bytes, Body(media_type="application/octet-stream")]) -> bytes:
        """Keep the body as bytes, since JSON would cost more than the models."""
        return request

    def batch(self, inputs: list[bytes]) -> list[bytes]:
        """Keep the requests separate; `predict` concatenates their rows."""
        return list(inputs)

    def predict(self, bodies: list[bytes] | bytes) -> list[bytes] | bytes:
        """Predict a batch of requests, or a single request if batching is off."""
        return self._members.predict_all(bodies) if isinstance(bodies, list) else self._members.predict_all([bodies])[0]

    def unbatch(self, output: list[bytes]) -> list[bytes]:
        """Return one output for each request."""
        return output

    def encode_response(self, output: bytes) -> Response:
        """Send the bytes unchanged."""
        return Response(output)


if __name__ == "__main__":
    given = read(sys.argv[1])
    accelerator = "cpu" if given.device == "cpu" else "cuda"
    server = litserve.LitServer(Ensemble(given), accelerator=accelerator, devices=1, timeout=120, fast_queue=True)
    server.run(host="127.0.0.1", port=int(sys.argv[2]), log_level="warning", generate_client_file=False)
