"""The model that `helm test` serves."""

from pathlib import Path

import numpy as np
import onnxruntime

MODEL = Path(__file__).parents[3] / "charts" / "ensembles" / "files" / "test" / "double.onnx"


def test_model_of_helm_test_doubles_its_input() -> None:
    session = onnxruntime.InferenceSession(MODEL, providers=["CPUExecutionProvider"])
    (tensor,) = session.get_inputs()
    rows = np.arange(2 * tensor.shape[1], dtype=np.float32).reshape(2, -1)

    (doubled,) = session.run(None, {tensor.name: rows})

    np.testing.assert_array_equal(doubled, 2 * rows)
