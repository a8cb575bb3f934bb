"""An ensemble of scikit-learn text classifiers, queried with Triton's client."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import tritonclient.http
from skl2onnx import to_onnx
from skl2onnx.common.data_types import StringTensorType
from sklearn.feature_extraction.text import CountVectorizer, TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline

FILMS = ["a great film", "lovely and great", "an awful film", "awful and sad", "a film", "great and awful"]
LIKED = ["yes", "yes", "no", "no", "so so", "so so"]


def test_text_ensemble_averages_probabilities_and_votes_on_labels(
    serve: Callable[..., Any], config: dict[str, Any], tmp_path: Path
) -> None:
    vectorizers = TfidfVectorizer(), CountVectorizer(), CountVectorizer(binary=True)
    models = [make_pipeline(v, LogisticRegression(C=4.0**i)).fit(FILMS, LIKED) for i, v in enumerate(vectorizers)]
    members = []
    for i, model in enumerate(models):
        path = tmp_path / f"m{i}.onnx"
        path.write_bytes(
            to_onnx(model, initial_types=[("text", StringTensorType([None, 1]))], target_opset=17).SerializeToString()
        )
        members.append({"name": f"m{i}", "model": {"uri": path.as_uri(), "format": "ONNX"}})
    config |= {
        "members": members,
        "inputs": [{"name": "text", "datatype": "BYTES", "shape": [1]}],
        "outputs": [
            {"name": "output_probability", "datatype": "FP32", "shape": [3]},
            {"name": "output_label", "datatype": "BYTES", "shape": []},
        ],
        "combination": {"rule": "Mean"},
        "cells": [{"device": "cpu", "member": member["name"], "batchSize": 4} for member in members],
    }
    rows = np.array([[text] for text in (*FILMS, "sad", "a lovely lovely film")], object)
    tensor = tritonclient.http.InferInput("text", list(rows.shape), "BYTES")
    tensor.set_data_from_numpy(rows)
    with serve(config).client() as client:
        prediction = client.infer("ensemble", [tensor], parameters={"return_members": True, "disagreement": True})
    expected = np.mean([model.predict_proba(rows[:, 0]) for model in models], axis=0)
    np.testing.assert_allclose(prediction.as_numpy("output_probability"), expected, atol=1e-5)
    said = np.array([model.predict(rows[:, 0]) for model in models])
    for i, own in enumerate(said):
        assert [label.decode() for label in prediction.as_numpy(f"output_label@m{i}")] == own.tolist()
    votes = [min(set(column), key=lambda label: (-column.count(label), label)) for column in said.T.tolist()]
    assert [label.decode() for label in prediction.as_numpy("output_label")] == votes
    assert np.isfinite(prediction.as_numpy("disagreement.variance")).all()  # of the probabilities
