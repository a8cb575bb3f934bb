"""The members as one model of Triton's Python backend: it runs them one after the other and returns their mean."""

import os

import numpy as np
import onnxruntime
import triton_python_backend_utils as triton


class TritonPythonModel:
    """The class that Triton's Python backend loads."""

    def initialize(self, _: object) -> None:
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = options.inter_op_num_threads = 1
        paths = os.environ["MEMBERS"].split(":")
        self.sessions = [onnxruntime.InferenceSession(path, options, ["CPUExecutionProvider"]) for path in paths]

    def execute(self, requests: list) -> list:
        rows = [triton.get_input_tensor_by_name(request, "x").as_numpy() for request in requests]
        batch = rows[0] if len(rows) == 1 else np.concatenate(rows)
        answers = np.mean([session.run(None, {"x": batch})[0] for session in self.sessions], axis=0, dtype=np.float32)
        ends = np.cumsum([len(each) for each in rows])
        return [
            triton.InferenceResponse([triton.Tensor("y", answers[end - len(each) : end])])
            for end, each in zip(ends, rows, strict=True)
        ]
