"""The mosec server for records.py, configured by the variables MODELS, COLUMNS_FILE, BATCH and PROCESSES."""

import json
import os
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np
import orjson
import pandas as pd
from mosec import Server, Worker

BATCH_WAIT_MS = 2
Record = dict[str, Any]
Document = dict[str, Any]


def load_predictor(file: str) -> Callable[[Any], np.ndarray]:
    """Return a single-threaded function that computes the probability of the positive class."""
    if file.endswith(".txt"):
        import lightgbm

        return partial(lightgbm.Booster(model_file=file).predict, num_threads=1)
    if file.endswith(".ubj"):
        import xgboost

        return partial(xgboost.Booster({"nthread": 1}, model_file=file).inplace_predict, validate_features=False)
    if file.endswith(".cbm"):
        import catboost

        model = catboost.CatBoostClassifier().load_model(file)
        return lambda frame: model.predict_proba(frame, thread_count=1)[:, 1]
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    options.log_severity_level = 3
    session = onnxruntime.InferenceSession(file, options)
    return lambda rows: session.run(["probabilities"], {"features": rows})[0][:, 1]


class Blend(Worker):
    """All models in one process."""

    def __init__(self) -> None:
        super().__init__()
        files = os.environ["MODELS"].split(os.pathsep)
        self._predictors = [load_predictor(file) for file in files]
        self._build_input = self._build_array if files[0].endswith(".onnx") else self._build_frame

        columns = json.loads(Path(os.environ["COLUMNS_FILE"]).read_text())
        self._number_names = columns["numbers"]
        self._get_numbers = itemgetter(*self._number_names)
        self._types = {}
        self._codes = {}
        for name, values in columns["categories"].items():
            self._types[name] = pd.CategoricalDtype(values)
            self._codes[name] = {value: code for code, value in enumerate(values)}

    def deserialize(self, data: bytes) -> Document:
        """Parse a request."""
        return orjson.loads(data)

    def serialize(self, data: Document) -> bytes:
        """Encode a response."""
        return orjson.dumps(data)

    def forward(self, data: Document | list[Document]) -> Document | list[Document]:
        """Return the mean probabilities for a request, or for each request of a batch."""
        is_batch = isinstance(data, list)
        requests = data if is_batch else [data]
        records = []
        for request in requests:
            records += request["instances"]

        rows = self._build_input(records)
        positive = np.mean([predict(rows) for predict in self._predictors], axis=0)
        probabilities = np.stack([1 - positive, positive], axis=1).tolist()

        responses = []
        start = 0
        for request in requests:
            end = start + len(request["instances"])
            responses.append({"predictions": probabilities[start:end]})
            start = end
        return responses if is_batch else responses[0]

    def _build_frame(self, records: list[Record]) -> pd.DataFrame:
        numbers = np.array([self._get_numbers(record) for record in records], np.float64)
        columns = dict(zip(self._number_names, numbers.T, strict=True))
        for name, dtype in self._types.items():
            columns[name] = pd.array([record[name] for record in records], dtype=dtype)
        return pd.DataFrame(columns)

    def _build_array(self, records: list[Record]) -> np.ndarray:
        rows = []
        for record in records:
            categories = [codes.get(record[name]) for name, codes in self._codes.items()]
            rows.append([*self._get_numbers(record), *categories])
        return np.array(rows, np.float32)


if __name__ == "__main__":
    server = Server()
    batching = {"max_batch_size": int(os.environ["BATCH"]), "max_wait_time": BATCH_WAIT_MS}
    server.append_worker(Blend, num=int(os.environ["PROCESSES"]), timeout=60, route="/predict", **batching)
    server.run()
