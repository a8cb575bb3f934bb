"""Builds ensembles of real architectures at their real sizes, for `harness_runs`.

Only DistilBERT has published weights. Engines, captures and memory do not depend on the weights' values.
"""

from __future__ import annotations

import os
import subprocess
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from support.hub_models import provide_distilbert
from support.saving import write_photos
from support.yolo import models as yolo

ENSEMBLECTL = Path(sys.executable).with_name("ensemblectl")
_IMAGE_SHAPE = (3, 224, 224)
_SEQUENCE_SHAPE = (80, 32)


@dataclass(frozen=True)
class RealEnsemble:
    manifest: Path
    row: np.ndarray
    """One row of its only input."""
    engines: Sequence[str] = ()
    """Engines to pin besides the stream engines, which a GPU would select by timing."""


def run_ensemblectl(folder: Path, *arguments: object, variables: Mapping[str, str] | None = None) -> str:
    """Run a command in a folder, and return its output."""
    command = [ENSEMBLECTL, *map(str, arguments)]
    done = subprocess.run(command, cwd=folder, env=os.environ | dict(variables or {}), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-5000:]
    return done.stdout


def _write_manifest(folder: Path, *arguments: object) -> Path:
    manifest = folder / "ensemble.yaml"
    manifest.write_text(run_ensemblectl(folder, "init", *arguments, "--name", "real"))
    return manifest


def _create_classifier(architecture: str) -> Any:
    """Return a random timm model with the batch statistics of some images. Without them, its activations vanish."""
    import timm
    import torch

    torch.manual_seed(0)
    model = timm.create_model(architecture).train()
    for module in model.modules():
        if isinstance(module, torch.nn.BatchNorm2d):
            module.momentum = 1.0
        if isinstance(module, torch.nn.Linear) and not module.weight.any():  # some heads start at zero
            module.reset_parameters()
    with torch.no_grad():
        model(torch.randn(2, *_IMAGE_SHAPE) + torch.tensor([-0.5, 0.5]).view(2, 1, 1, 1))
    return model.eval()


def _trace(model: Any, shape: Sequence[int], path: Path) -> None:
    """Export with the tracing exporter, whose graphs are the harder ones to capture."""
    import torch

    names = {"input_names": ["x"], "output_names": ["y"], "dynamic_axes": {"x": {0: "rows"}, "y": {0: "rows"}}}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        torch.onnx.export(model, torch.zeros(1, *shape), path, dynamo=False, **names)


def _make_row(shape: Sequence[int]) -> np.ndarray:
    return np.random.default_rng(0).normal(size=shape).astype(np.float32)


def export_classifier(architecture: str, folder: Path) -> Path:
    path = folder / f"{architecture}.onnx"
    _trace(_create_classifier(architecture), _IMAGE_SHAPE, path)
    return path


def build_classifiers(architectures: Sequence[str], folder: Path) -> RealEnsemble:
    files = [export_classifier(architecture, folder).name for architecture in architectures]
    return RealEnsemble(_write_manifest(folder, *files, "--task", "multi-class:logits"), _make_row(_IMAGE_SHAPE))


def build_distilbert(folder: Path) -> RealEnsemble:
    run_ensemblectl(folder, "export", provide_distilbert(), "--to", "distilbert")
    row = np.array([b"The plot is thin, but the acting carries it."], object)
    return RealEnsemble(_write_manifest(folder, "distilbert", "--text"), row, ["onnx.gpu.attention"])


def build_yolo(folder: Path) -> RealEnsemble:
    command = [yolo.provide_python(), "-P", yolo.SCRIPT.with_name("export_detector.py")]
    variables = os.environ | yolo.build_offline_variables(folder)
    subprocess.run(command, cwd=folder, env=variables, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    return RealEnsemble(
        _write_manifest(folder, "yolo11n.onnx"), np.array([(folder / "photo.jpg").read_bytes()], object)
    )


def build_lstm(folder: Path) -> RealEnsemble:
    import torch

    class Regressor(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.lstm = torch.nn.LSTM(_SEQUENCE_SHAPE[1], 256, num_layers=3, bidirectional=True, batch_first=True)
            self.head = torch.nn.Linear(512, 1)

        def forward(self, steps: Any) -> Any:
            return self.head(self.lstm(steps)[0]).squeeze(-1)

    torch.manual_seed(0)
    _trace(Regressor().eval(), _SEQUENCE_SHAPE, folder / "lstm.onnx")
    return RealEnsemble(_write_manifest(folder, "lstm.onnx", "--task", "regression"), _make_row(_SEQUENCE_SHAPE))


def build_saved(folder: Path) -> RealEnsemble:
    """Two classifiers with flips as test-time augmentation, from `ensemblectl.save`."""
    from PIL import Image

    import ensemblectl

    def add_flip(item):
        pixels = np.asarray(Image.open(item["photo"]).convert("RGB").resize(_IMAGE_SHAPE[1:]), np.float32)
        image = pixels.transpose(2, 0, 1) / 127.5 - 1
        return np.stack([image, image[..., ::-1]])

    def average(outputs, item):
        return np.mean(list(outputs.values()), axis=(0, 1))

    members = {name: (_create_classifier(name), add_flip) for name in ("resnet18", "mobilenetv3_small_100")}
    photos = write_photos(folder, [(320, 240), (240, 320)])
    report = ensemblectl.save(folder / "real", members, average, data=[{"photo": photo} for photo in photos])
    return RealEnsemble(report.manifest, np.array([photos[0].read_bytes()], object))


_CLASSIFIERS = {
    "classic": ("resnet50", "densenet121", "inception_v3"),
    "mobile": ("tf_efficientnet_b0", "mobilenetv3_large_100", "regnety_008"),
    "transformers": ("vit_small_patch16_224", "swin_tiny_patch4_window7_224", "mobilevit_s"),
    "others": ("convnext_tiny", "resmlp_12_224", "poolformer_s12"),
}

ENSEMBLES: Mapping[str, Callable[[Path], RealEnsemble]] = {
    **{name: partial(build_classifiers, architectures) for name, architectures in _CLASSIFIERS.items()},
    "text": build_distilbert,
    "detector": build_yolo,
    "recurrent": build_lstm,
    "saved": build_saved,
}
