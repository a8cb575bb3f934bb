"""Members with a different class order are served in the ensemble's order, in every format."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from ensemble_runtime.config import ModelFormat
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.backends.torch.graph import suppress_warnings

X = np.random.default_rng(0).normal(size=(5, 4)).astype(np.float32)


@pytest.fixture(params=[ModelFormat.ONNX, ModelFormat.TORCH_SCRIPT])
def fold(request, onnx_mlp, tmp_path):
    """Return a two-class model file and its format."""
    if request.param is ModelFormat.ONNX:
        return onnx_mlp(classes=2), request.param
    net = torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.Softmax(-1)).eval()
    with suppress_warnings():
        torch.jit.trace(net, torch.zeros(2, 4)).save(str(tmp_path / "fold.pt"))
    return tmp_path / "fold.pt", request.param


def test_member_with_missing_class_is_reordered(loaded, spec, fold):
    path, kind = fold
    own = loaded(path, [spec("x", 4)], [spec("y", 2)], kind).predict([X])[0]
    outputs = [spec("y", 3, classes=("bird", "cat", "dog"))]
    model = loaded(path, [spec("x", 4)], outputs, kind, says={"classes": ("dog", "cat")})
    warm_up("m", model, [spec("x", 4)], outputs, 4)
    np.testing.assert_allclose(model.predict([X])[0], np.stack([0 * own[:, 0], own[:, 1], own[:, 0]], 1), rtol=1e-5)


def test_undeclared_missing_class_is_rejected_with_hint(loaded, spec, fold):
    outputs = [spec("y", 3, classes=("bird", "cat", "dog"))]
    model = loaded(fold[0], [spec("x", 4)], outputs, fold[1])
    with pytest.raises(ModelInvalidError, match=r"has shape \[1, 2\], expected \[1, 3\].*the member's `classes`"):
        warm_up("m", model, [spec("x", 4)], outputs, 4)
