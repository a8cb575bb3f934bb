"""Torch members keep float64, compute gradients, keep dropout on request, and may take a list of images."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from ensemble_runtime.config import Datatype, ModelFormat, TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.registry import get_backend
from ensemble_runtime.models.backends.wrappers import FixedBatchModel
from support.detections import assert_same_boxes
from support.library_warnings import IGNORE_LIBRARY_WARNINGS

pytestmark = IGNORE_LIBRARY_WARNINGS
SCRIPT = ModelFormat.TORCH_SCRIPT
FORMATS = [SCRIPT, pytest.param(ModelFormat.TORCH_EXPORT, marks=pytest.mark.extended)]


def save(model, example, model_format: ModelFormat, folder: Path) -> Path:
    if model_format is SCRIPT:
        torch.jit.trace(model.eval(), example).save(path := folder / "model.pt")
    else:
        program = torch.export.export(model.eval(), (example,), dynamic_shapes=({0: torch.export.Dim.AUTO},))
        torch.export.save(program, path := folder / "model.pt2")
    return path


def run_unchecked(path: Path, model_format: ModelFormat, rows):
    backend = get_backend(model_format)
    return backend.open_unchecked(path, backend.read_signature(path))([rows])


class Offset(torch.nn.Module):
    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(3, 1, dtype=dtype)
        self.register_buffer("offset", torch.tensor([-210_000.123456], dtype=torch.float64))

    def forward(self, x):
        return self.layer(x) + self.offset


@pytest.mark.parametrize("model_format", FORMATS)
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float64, 1e-10), (torch.float32, 1e-6)])
def test_float64_weights_are_not_rounded(loaded, spec, tmp_path, model_format, dtype, tolerance):
    x, model = torch.randn(4, 3, dtype=torch.float64, generator=torch.manual_seed(0)), Offset(dtype)
    path = save(model, x.to(dtype), model_format, tmp_path)
    served = loaded(path, [spec("x", 3, datatype=Datatype.FP64)], [spec("y", 1, datatype=Datatype.FP64)], model_format)
    for found in (served.predict([x.numpy()])[0], run_unchecked(path, model_format, x.numpy())[0][1]):
        np.testing.assert_allclose(found, model(x.to(dtype)).detach(), rtol=0, atol=tolerance)


class Potential(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(3, 1)

    def forward(self, positions):
        energy = self.layer(positions).tanh().sum(1)
        (slope,) = torch.autograd.grad([energy.sum()], [positions], create_graph=True)
        assert slope is not None
        return {"energy": energy, "forces": -slope}


def test_gradients_in_forward_are_computed(loaded, spec, tmp_path):
    x, model = torch.randn(2, 5, 3, generator=torch.manual_seed(0)), Potential()
    torch.jit.script(model).save(path := tmp_path / "model.pt")
    served = loaded(path, [spec("positions", 5, 3)], [spec("forces", 5, 3), spec("energy", 1)], SCRIPT)
    expected = model(x.clone().requires_grad_())["forces"].detach()
    np.testing.assert_allclose(served.predict([x.numpy()])[0], expected, atol=1e-6)
    np.testing.assert_allclose(dict(run_unchecked(path, SCRIPT, x.numpy()))["forces"], expected, atol=1e-6)


def dropout_net():
    return torch.nn.Sequential(torch.nn.BatchNorm1d(64, eps=1e-12), torch.nn.Dropout(0.5))


ONES = np.ones((2, 64), np.float32)


@pytest.mark.parametrize("model_format", FORMATS)
def test_dropout_stays_on_and_batch_norm_stays_off(loaded, spec, tmp_path, model_format):
    path, masks = save(dropout_net(), torch.ones(2, 64), model_format, tmp_path), []
    for _ in range(2):
        torch.manual_seed(0)  # as in two workers that were forked from one process
        served = loaded(path, [spec("x", 64)], [spec("y", 64)], model_format, says={"dropout": True})
        masks.append(served.predict([ONES])[0].copy())
    assert set(masks[0].ravel()) == {0, 2} and (masks[0] != masks[1]).any()


def test_onnx_dropout_has_its_own_seed_and_is_batched(loaded, spec, tmp_path):
    import onnxruntime

    path, masks = tmp_path / "model.onnx", []
    options = {"input_names": ["x"], "dynamic_axes": {"x": {0: "rows"}}, "training": torch.onnx.TrainingMode.TRAINING}
    torch.onnx.export(torch.nn.Dropout(0.5), torch.ones(2, 64), path, **options, dynamo=False)
    for _ in range(2):
        onnxruntime.set_seed(0)
        served = loaded(path, [spec("x", 64)], [spec("y", 64)], ModelFormat.ONNX, says={"dropout": True})
        masks.append(served.predict([ONES])[0].copy())
    assert (masks[0] != masks[1]).any() and not isinstance(served, FixedBatchModel)


def test_dropout_of_training_mode_is_switched_off_and_logged(loaded, spec, tmp_path, caplog):
    torch.jit.script(dropout_net()).save(path := tmp_path / "model.pt")
    np.testing.assert_allclose(loaded(path, [spec("x", 64)], [spec("y", 64)], SCRIPT).predict([ONES])[0], 1)
    assert caplog.text.count("`dropout: true`") == 1


def test_dropout_is_rejected_for_a_model_without_it(loaded, spec, tmp_path):
    path = save(torch.nn.Linear(64, 64), torch.ones(2, 64), SCRIPT, tmp_path)
    with pytest.raises(ModelInvalidError, match="`dropout`"):
        loaded(path, [spec("x", 64)], [spec("y", 64)], SCRIPT, says={"dropout": True})


@pytest.mark.slow
def test_scripted_torchvision_detector_is_decoded(loaded, spec, tmp_path):
    from torchvision.models import detection

    torch.manual_seed(0)
    model = detection.fasterrcnn_mobilenet_v3_large_320_fpn(
        weights=None, weights_backbone=None, num_classes=3, min_size=64, max_size=64, box_detections_per_img=5
    ).eval()
    torch.jit.script(model).save(path := tmp_path / "model.pt")
    output = TensorSpec(name="d", datatype="FP32", shape=(8, 6), kind="Detection", detection={"layout": "Torchvision"})
    images = torch.rand(2, 3, 64, 64)
    (decoded,) = loaded(path, [spec("images", 3, 64, 64)], [output], SCRIPT).predict([images.numpy()])
    for found, own in zip(decoded, model(list(images)), strict=True):
        assert_same_boxes(found, torch.column_stack((own["boxes"], own["scores"], own["labels"])).detach().numpy())
    assert {name for name, _ in run_unchecked(path, SCRIPT, images.numpy())} == {"boxes", "labels", "scores"}
