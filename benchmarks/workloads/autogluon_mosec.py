"""The mosec server for autogluon_serving.py, configured by the environment variables PREDICTOR, MODEL and PROCESSES."""

import os
from typing import Any

import pandas as pd
from mosec import Server, Worker


class Predictor(Worker):
    """A persisted predictor, which predicts all rows of a dynamic batch in one call."""

    def __init__(self) -> None:
        from autogluon.tabular import TabularPredictor

        super().__init__()
        self._model = os.environ["MODEL"]
        self._predictor = TabularPredictor.load(os.environ["PREDICTOR"])
        self._predictor.persist([self._model], max_memory=None)

    def forward(self, data: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return the probabilities for requests of one row each."""
        rows = pd.DataFrame([request["instances"][0] for request in data])
        probabilities = self._predictor.predict_proba(rows, model=self._model, as_pandas=False)
        return [{"predictions": [{"probabilities": row}]} for row in probabilities.tolist()]


if __name__ == "__main__":
    processes = int(os.environ["PROCESSES"])
    server = Server()
    server.append_worker(Predictor, num=processes, max_batch_size=16, max_wait_time=10, timeout=60, route="/predict")
    server.run()
