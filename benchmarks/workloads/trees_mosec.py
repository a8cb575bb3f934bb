"""The mosec server for trees.py, configured by the variables MODELS, FEATURES, BATCH, PROCESSES and ONEDAL."""

import os
from collections.abc import Callable
from functools import partial

import numpy as np
from mosec import Server, Worker


def load(file: str) -> Callable[[np.ndarray], np.ndarray]:
    """Return the fastest documented single-threaded predictor of a file's library."""
    if os.environ.get("ONEDAL"):
        import daal4py
        import lightgbm

        daal4py.daalinit(1)
        model = daal4py.mb.convert_model(lightgbm.Booster(model_file=file))
        return lambda rows: model.predict_proba(rows)[:, 1]
    if file.endswith(".txt"):
        import lightgbm

        return partial(lightgbm.Booster(model_file=file).predict, num_threads=1)
    if file.endswith(".ubj"):
        import xgboost

        return partial(xgboost.Booster({"nthread": 1}, model_file=file).inplace_predict, validate_features=False)
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(file, options)
    return lambda rows: 1 / (1 + np.exp(-session.run(None, {"features": rows})[0][:, 0]))


class Folds(Worker):
    """All folds in one process, on one core."""

    resp_mime_type = "application/octet-stream"

    def __init__(self) -> None:
        super().__init__()
        self._folds = [load(file) for file in os.environ["MODELS"].split(os.pathsep)]
        self._features = int(os.environ["FEATURES"])

    def deserialize(self, data: bytes) -> bytes:
        """Return the bytes unchanged."""
        return data

    def serialize(self, data: bytes) -> bytes:
        """Return the bytes unchanged."""
        return data

    def forward(self, data: bytes | list[bytes]) -> bytes | list[bytes]:
        """Return the mean probability of the positive class. A batch of requests has one row in each."""
        is_batch = isinstance(data, list)
        rows = np.frombuffer(b"".join(data) if is_batch else data, np.float32).reshape(-1, self._features)
        mean = np.mean([fold(rows) for fold in self._folds], axis=0).astype(np.float32)
        return [value.tobytes() for value in mean] if is_batch else mean.tobytes()


if __name__ == "__main__":
    server = Server()
    batching = {"max_batch_size": int(os.environ["BATCH"]), "max_wait_time": 1}
    server.append_worker(Folds, num=int(os.environ["PROCESSES"]), timeout=60, route="/predict", **batching)
    server.run()
