"""scikit-learn classifiers as skl2onnx exports them by default, with ZipMap and label outputs."""

from __future__ import annotations

import numpy as np
import pytest
from skl2onnx import to_onnx
from sklearn.datasets import load_iris
from sklearn.ensemble import GradientBoostingClassifier, RandomForestClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from ensemble_runtime.config import Datatype, ModelFormat
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.backends.onnx.backend import _class_names

IRIS = load_iris()
X = IRIS.data.astype(np.float32)
NAMES = ("virginica", "setosa", "versicolor")
"""The ensemble's class order; scikit-learn sorts classes alphabetically."""

KINDS = {
    "boosted trees": GradientBoostingClassifier(n_estimators=5, random_state=0),
    "forest": RandomForestClassifier(5, random_state=0),
    "pipeline": make_pipeline(StandardScaler(), LogisticRegression()),
    "network": MLPClassifier((8,), max_iter=30, random_state=0),
}


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("seen", [("setosa", "versicolor", "virginica"), ("setosa", "versicolor")])
@pytest.mark.parametrize("kind", KINDS)
def test_outputs_are_in_ensemble_class_order(loaded, spec, tmp_path, kind, seen):
    targets = IRIS.target_names[IRIS.target]
    rows = np.isin(targets, seen)
    fold = KINDS[kind].fit(X[rows], targets[rows])
    (tmp_path / "fold.onnx").write_bytes(to_onnx(fold, X[:1]).SerializeToString())
    inputs, outputs = [spec("X", 4)], [spec("output_probability", 3, classes=NAMES)]
    model = loaded(tmp_path / "fold.onnx", inputs, outputs, ModelFormat.ONNX, says={"classes": seen})
    warm_up("fold", model, inputs, outputs, 8)
    expected = dict(zip(fold.classes_, fold.predict_proba(X[::7]).T, strict=True))
    nothing = np.zeros(len(X[::7]))
    found = model.predict([X[::7]])[0]
    np.testing.assert_allclose(found, np.stack([expected.get(name, nothing) for name in NAMES], 1), atol=1e-5)


@pytest.mark.filterwarnings("ignore::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize("kind", KINDS)
def test_score_tensor_has_class_names(kind):
    for targets, names in (
        (IRIS.target_names[IRIS.target], ("setosa", "versicolor", "virginica")),
        (IRIS.target + 1, ("1", "2", "3")),
    ):
        fold = KINDS[kind].fit(X, targets)
        graph = to_onnx(fold, X[:1], options={"zipmap": False}).graph
        assert _class_names(graph)["probabilities"] == names


def test_integer_labels_are_served_with_probabilities(loaded, spec, tmp_path):
    fold = KINDS["forest"].fit(X, IRIS.target)
    (tmp_path / "fold.onnx").write_bytes(to_onnx(fold, X[:1]).SerializeToString())
    outputs = [spec("output_probability", 3), spec("output_label", datatype=Datatype.INT64)]
    model = loaded(tmp_path / "fold.onnx", [spec("X", 4)], outputs, ModelFormat.ONNX)
    warm_up("fold", model, [spec("X", 4)], outputs, 8)
    probabilities, labels = model.predict([X])
    np.testing.assert_allclose(probabilities, fold.predict_proba(X), atol=1e-5)
    np.testing.assert_array_equal(labels, fold.predict(X))
