"""Exported models, served with the manifest that `init` generates, match their source models."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from skl2onnx import to_onnx
from skl2onnx.common.data_types import FloatTensorType
from sklearn.compose import make_column_transformer
from sklearn.datasets import load_iris
from sklearn.ensemble import HistGradientBoostingClassifier, RandomForestRegressor
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.naive_bayes import GaussianNB
from sklearn.neighbors import KNeighborsClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.svm import SVC, LinearSVC
from torch import nn

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.config import Device, Rule
from ensemble_runtime.config.model_description import DescriptionRequest
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.backends.torch.graph import suppress_warnings
from ensemble_runtime.models.members.loader import load_member
from ensemblectl.importing.describe.models import describe
from ensemblectl.importing.init.evidence import require_runnable
from ensemblectl.importing.init.manifest import MemberEntry, render_manifest
from ensemblectl.importing.init.signature import infer_signature
from support.library_warnings import IGNORE_LIBRARY_WARNINGS

IRIS = load_iris()
X = IRIS.data.astype(np.float32)


def predict_file(path: Path, device: Device, rows: dict[str, Any], **shapes: tuple[int, ...]) -> np.ndarray:
    """Return a file's outputs as the only member of the ensemble that `init` generates."""
    request = DescriptionRequest(files=(str(path),), shapes=shapes)
    found = [require_runnable(described) for described in describe(request, path.parent / "cache")]
    agreement = infer_signature(found)
    written = MemberEntry("m", path.as_uri(), found[0].signature.format, "a" * 64, agreement.overrides[0])
    spec = load_manifest(render_manifest("e", agreement, [written], Rule.MEAN), folder="/").ensemble.spec
    member = to_runtime_member(spec.members[0], "")
    model = load_member(member, path, spec.inputs, spec.outputs, device, spec.combination.predictions)
    warm_up("m", model, spec.inputs, spec.outputs, 4)
    return model.predict([np.ascontiguousarray(rows[tensor.name], tensor.datatype.numpy) for tensor in spec.inputs])[0]


@pytest.mark.parametrize(
    "estimator",
    [
        RandomForestRegressor(4, random_state=0),
        Ridge(),
        HistGradientBoostingClassifier(max_iter=5),
        GaussianNB(),
        KNeighborsClassifier(),
        SVC(),
        LinearSVC(),
    ],
    ids=lambda estimator: type(estimator).__name__,
)
@IGNORE_LIBRARY_WARNINGS
def test_sklearn_estimator_matches_source(core: Device, tmp_path: Path, estimator: Any) -> None:
    estimator.fit(X, IRIS.target)
    (tmp_path / "m.onnx").write_bytes(to_onnx(estimator, X[:1]).SerializeToString())
    telling = ("predict_proba", "decision_function", "predict")
    expected = getattr(estimator, next(name for name in telling if hasattr(estimator, name)))(X[::9])
    found = predict_file(tmp_path / "m.onnx", core, {"X": X[::9]})
    np.testing.assert_allclose(found, expected.reshape(found.shape), rtol=1e-3, atol=1e-3)


def test_pipeline_with_one_input_per_column_matches_source(core: Device, tmp_path: Path) -> None:
    columns = {name: X[:, [i]] for i, name in enumerate(("length", "width"))}
    scaled = make_column_transformer((StandardScaler(), [0, 1]))
    pipeline = make_pipeline(scaled, LogisticRegression()).fit(X[:, :2], IRIS.target)
    types = [(name, FloatTensorType([None, 1])) for name in columns]
    (tmp_path / "m.onnx").write_bytes(to_onnx(pipeline, initial_types=types).SerializeToString())
    np.testing.assert_allclose(
        predict_file(tmp_path / "m.onnx", core, columns), pipeline.predict_proba(X[:, :2]), atol=1e-4
    )


class HuggingFace(nn.Module):
    """Takes keyword arguments, and returns None for outputs that were not requested."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(4, 3)

    def forward(self, pixel_values: torch.Tensor, labels: Any = None) -> dict[str, Any]:
        return {"loss": None, "logits": self.head(pixel_values)}


class Optional(nn.Module):
    """Has an optional argument that the manifest omits."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(4, 3)

    def forward(self, x: torch.Tensor, mask: torch.Tensor | None = None) -> torch.Tensor:
        scores = self.head(x)
        return (scores if mask is None else scores * mask).softmax(-1)


def test_keyword_arguments_and_none_outputs_are_served(core: Device, tmp_path: Path) -> None:
    module = HuggingFace().eval()
    rows = {"pixel_values": {0: torch.export.Dim.AUTO}}
    program = torch.export.export(module, (), {"pixel_values": torch.rand(2, 4)}, dynamic_shapes=rows)
    torch.export.save(program, tmp_path / "m.pt2")
    expected = module(torch.from_numpy(X))["logits"].detach()
    np.testing.assert_allclose(
        predict_file(tmp_path / "m.pt2", core, {"pixel_values": X}), expected, rtol=1e-3, atol=1e-3
    )


def test_scripted_model_with_optional_argument_is_served(core: Device, tmp_path: Path) -> None:
    module = Optional().eval()
    with suppress_warnings():
        torch.jit.script(module).save(str(tmp_path / "m.pt"))
    found = predict_file(tmp_path / "m.pt", core, {"x": X}, x=(4,))
    np.testing.assert_allclose(found, module(torch.from_numpy(X)).detach(), rtol=1e-3, atol=1e-3)


def test_fp64_weights_are_served(core: Device, tmp_path: Path) -> None:
    module = nn.Sequential(nn.Linear(4, 3), nn.Softmax(-1)).double().eval()
    with suppress_warnings():
        torch.jit.trace(module, torch.rand(2, 4).double()).save(str(tmp_path / "m.pt"))
    found = predict_file(tmp_path / "m.pt", core, {"input": X})
    np.testing.assert_allclose(found, module(torch.from_numpy(X).double()).detach(), rtol=1e-3, atol=1e-3)
