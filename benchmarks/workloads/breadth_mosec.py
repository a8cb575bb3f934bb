"""The mosec server for breadth.py, configured by the variables ENSEMBLE, BATCH and PROCESSES."""

from __future__ import annotations

import io
import os
import pickle
from pathlib import Path
from typing import Any

import orjson
from mosec import Server, Worker  # type: ignore[import-not-found]  # installed only while a benchmark runs

BATCH_WAIT_MS = 2
Document = dict[str, Any]


class _JobLimiter(pickle.Pickler):
    """Sets `n_jobs=1` wherever pickling finds it. `set_params` would miss the fitted clones in a meta-estimator."""

    def persistent_id(self, obj: Any) -> str | None:
        if hasattr(type(obj), "get_params") and hasattr(obj, "n_jobs"):
            obj.n_jobs = 1
        return "skipped" if type(obj).__module__.startswith("torch.jit.") else None  # TorchScript cannot be pickled


class Mean(Worker):  # type: ignore[misc]
    """All members in one process, with one thread."""

    def __init__(self) -> None:
        super().__init__()
        self._ensemble = pickle.loads(Path(os.environ["ENSEMBLE"]).read_bytes())
        _JobLimiter(io.BytesIO()).dump(self._ensemble)

    def deserialize(self, data: bytes) -> Any:
        """Parse a request."""
        return orjson.loads(data)

    def serialize(self, data: Document) -> bytes:
        """Encode a response."""
        return orjson.dumps(data)

    def forward(self, data: list[Document]) -> list[Document]:
        """Return the prediction for each request of a batch. Each has one record."""
        records = [request["instances"][0] for request in data]
        predictions = self._ensemble.predict(records, catboost_threads=1)
        return [{"predictions": [prediction]} for prediction in predictions]


if __name__ == "__main__":
    server = Server()
    server.append_worker(
        Mean,
        num=int(os.environ["PROCESSES"]),
        max_batch_size=int(os.environ["BATCH"]),
        max_wait_time=BATCH_WAIT_MS,
        timeout=60,
        route="/predict",
    )
    server.run()
