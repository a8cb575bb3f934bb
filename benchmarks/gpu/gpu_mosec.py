"""A variant of gpu.py: mosec with dynamic batching.

Usage: `WORK=FILE python -m benchmarks.gpu.gpu_mosec --port PORT ...`.
"""

import os

from mosec import Server, Worker

from benchmarks.gpu.gpu_cases import read
from benchmarks.gpu.gpu_members import Members

WORK = read(os.environ["WORK"])


class Ensemble(Worker):
    """The members, in mosec's worker process."""

    resp_mime_type = "application/octet-stream"

    def __init__(self) -> None:
        super().__init__()
        self._members = Members(WORK)

    def deserialize(self, data: bytes) -> bytes:
        """Keep the body as bytes."""
        return data

    def serialize(self, data: bytes) -> bytes:
        """Send the bytes unchanged."""
        return data

    def forward(self, data: list[bytes] | bytes) -> list[bytes] | bytes:
        """Predict a batch of requests, or a single request if batching is off."""
        return self._members.predict_all(data) if isinstance(data, list) else self._members.predict_all([data])[0]


if __name__ == "__main__":
    server = Server()
    server.append_worker(Ensemble, max_batch_size=WORK.requests, max_wait_time=2, timeout=60, route="/predict")
    server.run()
