"""The mosec server for peer.py, configured by the environment variables MODELS, BATCH and PROCESSES."""

import os

import numpy as np
import torch
from mosec import Server, Worker


class Ensemble(Worker):
    """All members in one process, on one core."""

    resp_mime_type = "application/octet-stream"

    def __init__(self) -> None:
        super().__init__()
        torch.set_num_threads(1)
        self._members = [
            torch.jit.freeze(torch.jit.load(file).eval()) for file in os.environ["MODELS"].split(os.pathsep)
        ]

    def deserialize(self, data: bytes) -> bytes:
        """Bodies stay bytes."""
        return data

    def serialize(self, data: bytes) -> bytes:
        """Return the bytes unchanged."""
        return data

    def forward(self, data: list[bytes] | bytes) -> list[bytes] | bytes:
        """Predict a batch of requests, or a single one."""
        bodies = data if isinstance(data, list) else [data]
        parts = [np.frombuffer(body, np.float32).reshape(-1, 784) for body in bodies]
        rows = torch.from_numpy(parts[0] if len(parts) == 1 else np.concatenate(parts))
        with torch.inference_mode():
            mean = torch.stack([member(rows) for member in self._members]).mean(0).numpy()
        answers = [part.tobytes() for part in np.split(mean, np.cumsum([len(part) for part in parts])[:-1])]
        return answers if isinstance(data, list) else answers[0]


if __name__ == "__main__":
    server = Server()
    processes, batch = int(os.environ["PROCESSES"]), int(os.environ["BATCH"])
    server.append_worker(Ensemble, num=processes, max_batch_size=batch, max_wait_time=1, timeout=60, route="/predict")
    server.run()
