"""The mosec server for saved.py. With the variable MODELS it serves records, as records_mosec.py does, else photos."""

import os
import tempfile
from pathlib import Path

import numpy as np
import orjson
import pandas as pd
from mosec import Server, Worker

from benchmarks.workloads import saved_functions as functions
from benchmarks.workloads.records_mosec import BATCH_WAIT_MS, Blend, Document


class Records(Blend):
    """The functions run once for each batch. The variable PREPROCESS names the first."""

    def __init__(self) -> None:
        super().__init__()
        self._preprocess = getattr(functions, os.environ["PREPROCESS"])
        if self._preprocess is functions.clean_and_cast:
            self._types = dict.fromkeys(self._types, pd.Series([""]).dtype)

    def forward(self, data: list[Document]) -> list[Document]:
        """Return the prediction for each request of a batch. Each has one record."""
        frame = self._build_frame([request["instances"][0] for request in data])
        features = self._preprocess(frame.copy())
        outputs = {str(index): predict(features) for index, predict in enumerate(self._predictors)}
        return [{"predictions": [value]} for value in functions.blend_records(outputs, frame).tolist()]


class Photos(Worker):
    """The networks run once for the flips of all photos in a batch."""

    def __init__(self) -> None:
        import torch

        super().__init__()
        torch.set_num_threads(1)
        torch.set_grad_enabled(False)
        self._to_tensor = torch.from_numpy
        self._networks = functions.load_networks()

    def deserialize(self, data: bytes) -> np.ndarray:
        """Preprocess the photo of a request."""
        with tempfile.NamedTemporaryFile(suffix=".jpg") as file:
            Path(file.name).write_bytes(data)
            return functions.flip_photo({"photo": Path(file.name)})

    def serialize(self, data: np.ndarray) -> bytes:
        """Encode a response."""
        return orjson.dumps({"predictions": [data]}, option=orjson.OPT_SERIALIZE_NUMPY)

    def forward(self, data: list[np.ndarray]) -> list[np.ndarray]:
        """Return the probabilities for each photo of a batch."""
        rows = self._to_tensor(np.concatenate(data))
        logits = {name: np.split(network(rows).numpy(), len(data)) for name, network in self._networks.items()}
        results = []
        for index in range(len(data)):
            results.append(functions.blend_photo({name: parts[index] for name, parts in logits.items()}, {}))
        return results


class UnchangedPhotos(Photos):
    """One function computes each photo, so there is nothing to batch. The variable UNCHANGED selects it."""

    def deserialize(self, data: bytes) -> bytes:
        """Return the photo of a request."""
        return data

    def forward(self, data: bytes) -> np.ndarray:
        """Return the probabilities for one photo."""
        with tempfile.NamedTemporaryFile(suffix=".jpg") as file:
            Path(file.name).write_bytes(data)
            return functions.classify_photo(self._networks, {"photo": Path(file.name)})


if __name__ == "__main__":
    server = Server()
    photos = UnchangedPhotos if "UNCHANGED" in os.environ else Photos
    worker = Records if "MODELS" in os.environ else photos
    batching = {"max_batch_size": int(os.environ["BATCH"]), "max_wait_time": BATCH_WAIT_MS}
    server.append_worker(worker, num=int(os.environ["PROCESSES"]), timeout=60, route="/predict", **batching)
    server.run()
