"""The peer of breadth.py for pipelines that a team has converted with skl2onnx. Serving it needs no scikit-learn."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from operator import itemgetter
from typing import Any

import numpy as np


class ConvertedPipelines:
    """The mean of some classifiers in ONNX Runtime, which computes in FP32."""

    def __init__(self, pipelines: Mapping[str, Any], table: Any) -> None:
        from skl2onnx import convert_sklearn  # type: ignore[import-untyped]
        from skl2onnx.common.data_types import FloatTensorType, StringTensorType  # type: ignore[import-untyped]

        self._numbers = list(table.select_dtypes("number"))
        self._texts = list(table.select_dtypes(exclude="number"))
        types = [(name, (FloatTensorType if name in self._numbers else StringTensorType)([None, 1])) for name in table]
        self._graphs = []
        for pipeline in pipelines.values():
            graph = convert_sklearn(pipeline, initial_types=types, options={id(pipeline[-1]): {"zipmap": False}})
            self._graphs.append(graph.SerializeToString())

    @cached_property
    def _sessions(self) -> list[Any]:
        import onnxruntime

        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        return [onnxruntime.InferenceSession(graph, options, ["CPUExecutionProvider"]) for graph in self._graphs]

    def predict(self, records: Sequence[dict[str, Any]], *, catboost_threads: int = -1) -> list[Any]:
        """Return the mean of the probabilities for each record."""
        feeds: dict[str, Any] = {}
        for names, dtype in ((self._numbers, np.float32), (self._texts, object)):
            values = np.array(list(map(itemgetter(*names), records)), dtype, order="F")
            feeds.update(zip(names, values.T[:, :, np.newaxis], strict=True))
        outputs = [session.run(["probabilities"], feeds)[0] for session in self._sessions]
        return list(np.mean(outputs, axis=0).tolist())
