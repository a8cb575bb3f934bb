"""Exported state_dicts give the results of the models that saved them, and other files are rejected."""

from __future__ import annotations

import argparse
import collections
import sys
from pathlib import Path

import numpy as np
import pytest
import timm
import torch
import torchvision
from safetensors.torch import save_file
from torch import nn

from ensemble_runtime.errors import EnsembleError
from ensemblectl.importing.export.job import ExportJob

NETS = """
import torch
from torch import nn

def build():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(), nn.Linear(8, 3))

class Tabular(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.layer = nn.Embedding(5, 4), nn.Linear(4, 2)
        self.example_input_array = torch.zeros(1, 4), torch.zeros(1, 2, dtype=torch.int64)

    def forward(self, numbers, categories):
        z = self.layer(numbers + self.embedding(categories).sum(1))
        return {"price": z[:, 0], "demand": z[:, 1]}
"""
CUSTOM = ("--arch", "own_nets:build", "--shape", "x=4")


class AttributeDict(dict):
    """Lightning's type of `hyper_parameters`."""


class Touch:
    """Creates a file when it is unpickled."""

    def __reduce__(self):
        return open, ("touched", "w")


@pytest.fixture
def nets(monkeypatch):
    Path("own_nets.py").write_text(NETS)
    monkeypatch.setattr(sys, "path", list(sys.path))
    namespace = {}
    exec(NETS, namespace)
    yield argparse.Namespace(**namespace)
    sys.modules.pop("own_nets", None)


@pytest.fixture
def built(monkeypatch):
    """Collect the models instead of converting them, which takes seconds."""
    models = []
    monkeypatch.setattr(ExportJob, "write_model", lambda _, model, *__: models.append(model))
    return models


def prefixed(prefix, model):
    return {prefix + key: value for key, value in model.state_dict().items()}


def lightning_checkpoint(model, **parameters):
    return {
        "epoch": 3,
        "pytorch-lightning_version": "2.5.0",
        "state_dict": prefixed("model.", model) | {"criterion.weight": torch.ones(3)},
        "callbacks": {"ModelCheckpoint": {"best_model_score": torch.tensor(0.1), "dirpath": Path("logs")}},
        "optimizer_states": [torch.optim.Adam(model.parameters()).state_dict()],
        "hyper_parameters": AttributeDict(lr=np.float64(0.1), counts=collections.defaultdict(int, a=1), **parameters),
    }


def assert_same_weights(found, expected):
    torch.testing.assert_close(found.state_dict(), expected.state_dict(), rtol=0, atol=0)
    assert not found.training


def mean_softmax(models, x):
    with torch.no_grad():
        return torch.stack([model.eval()(x).softmax(1) for model in models]).mean(0)


def test_lightning_folds_of_own_module_equal_torch(nets, export, predict):
    folds, x = [nets.build() for _ in range(2)], torch.randn(5, 4)
    for i, fold in enumerate(folds):
        fold(3 * x)  # updates the statistics of the batch normalization
        Path(f"fold{i}").mkdir()
        torch.save(lightning_checkpoint(fold), f"fold{i}/best.ckpt")
    assert "criterion.weight: taken as the state of a loss" in export("fold0/best.ckpt", "fold1", *CUSTOM)
    assert sorted(path.name for path in Path("exported").iterdir()) == ["fold0", "fold1"]
    np.testing.assert_allclose(predict(x, "--task", "multi-class")["output"], mean_softmax(folds, x), atol=1e-5)


@pytest.mark.slow
def test_example_input_array_gives_names_and_datatypes(nets, export, predict):
    model, inputs = nets.Tabular(), {"numbers": torch.randn(3, 4), "categories": torch.randint(5, (3, 2))}
    torch.save(model.state_dict(), "net.pth")
    export("net.pth", "--arch", "./own_nets.py:Tabular")
    found = predict(inputs, "--task", "regression")
    for name, values in model(**inputs).items():
        np.testing.assert_allclose(found[name], values.detach(), atol=1e-5)


@pytest.mark.parametrize(
    "save",
    [
        lambda m, path: save_file(m.state_dict(), path),
        lambda m, path: torch.save(m.state_dict(), path, _use_new_zipfile_serialization=False),
        lambda m, path: torch.save(prefixed("module._orig_mod.", m), path),
        lambda m, path: torch.save(
            {"model": m.state_dict(), "loss": torch.ones(()), "args": argparse.Namespace()}, path
        ),
        lambda m, path: torch.save({"net": m.state_dict(), "optimizer": {"state": {0: {"m": torch.ones(1)}}}}, path),
    ],
    ids=["safetensors", "legacy", "wrapped", "nested", "optimizer"],
)
def test_weights_are_found_in_each_layout(nets, export, built, save):
    save(model := nets.build(), "net.pth")
    export("net.pth", *CUSTOM)
    assert_same_weights(built[0], model)


def test_code_in_checkpoint_is_not_run(nets, export, built):
    torch.save({"model": (model := nets.build()).state_dict(), "extra": Touch()}, "net.pth")
    export("net.pth", *CUSTOM)
    assert_same_weights(built[0], model)
    torch.save({"model": model.state_dict(), "extra": Touch()}, "old.pth", _use_new_zipfile_serialization=False)
    with pytest.raises(EnsembleError, match="weights_only"):
        export("old.pth", *CUSTOM)
    assert not Path("touched").exists()


def test_second_copy_of_weights_needs_prefix(nets, export, built):
    torch.save({"model": nets.build().state_dict(), "ema": prefixed("module.", ema := nets.build())}, "net.pth")
    with pytest.raises(EnsembleError, match=r"--prefix ema\.module\. or model\."):
        export("net.pth", *CUSTOM)
    assert "left out model." in export("net.pth", *CUSTOM, "--prefix", "ema")
    assert_same_weights(built[0], ema)


@pytest.mark.parametrize(
    ("change", "options", "message"),
    [
        (lambda m: prefixed("body.", m) | prefixed("head.", nn.Linear(3, 2)), CUSTOM, "would drop: head.bias"),
        (lambda m: {"net": m.state_dict(), "centres": torch.ones(2, 3)}, CUSTOM, "drop: centres.*--prefix net"),
        (lambda m: m[:4].state_dict(), CUSTOM, "no weights for 4.bias, 4.weight"),
        (lambda m: m.state_dict() | {"4.bias": torch.ones(5)}, CUSTOM, r"4.bias: got shape \[5\], expected \[3\]"),
        (lambda m: m.state_dict() | {"4.bias": torch.full((3,), torch.nan)}, CUSTOM, "NaN"),
        (lambda m: m, CUSTOM, "whole pickled model"),
        (nn.Module.state_dict, CUSTOM[:2], "--shape input="),
        (nn.Module.state_dict, (*CUSTOM[:3], "x=0"), "positive sizes"),
        (nn.Module.state_dict, (*CUSTOM[:3], "x=5"), "cannot be multiplied"),
        (nn.Module.state_dict, (*CUSTOM, "--prefix", "ema"), "--prefix: got ema"),
        (nn.Module.state_dict, (*CUSTOM, "--base", "bert"), "--base does not apply"),
        (nn.Module.state_dict, ("--arch", "resnet50"), "expected timm:NAME"),
        (nn.Module.state_dict, ("--arch", "timm:resnet51"), "similar names"),
        (nn.Module.state_dict, ("--arch", "torchvision:ssd300_vgg16"), "torch.jit.script"),
        (nn.Module.state_dict, ("--arch", "torchvision:googlenet"), "transform_input"),
        (nn.Module.state_dict, ("--arch", "own_nets:missing"), "AttributeError"),
        (nn.Module.state_dict, ("--arch", "builtins:dict"), "expected an nn.Module"),
        (nn.Module.state_dict, (), "no timm architecture"),
    ],
)
def test_mismatch_is_rejected_and_nothing_is_written(nets, export, change, options, message):
    torch.save(change(nets.build()), "net.pth")
    with pytest.raises(EnsembleError, match=rf"^net.pth: [^\n]*{message}[^\n]*$"):
        export("net.pth", *options)
    assert not list(Path("exported").iterdir())


def test_wrong_conversion_is_rejected_and_nothing_is_written(nets, export, monkeypatch):
    def convert_another_model(_, inputs, path, **options):
        convert(nets.build().eval(), inputs, path, input_names=["x"], dynamic_axes={"x": {0: "rows"}}, dynamo=False)

    convert = torch.onnx.export
    monkeypatch.setattr(torch.onnx, "export", convert_another_model)
    torch.save(nets.build().state_dict(), "net.pth")
    with pytest.raises(EnsembleError, match="validation failed"):
        export("net.pth", *CUSTOM)
    assert not list(Path("exported").iterdir())


@pytest.mark.parametrize("save", [torch.save, save_file], ids=["torch", "safetensors"])
def test_truncated_file_gives_one_line(nets, export, save):
    save(nets.build().state_dict(), path := Path("net.pth"))
    whole = path.read_bytes()
    for length in range(0, len(whole), len(whole) // 9):
        path.write_bytes(whole[:length])
        with pytest.raises(EnsembleError, match=r"^net.pth: [^\n]*(corrupt|not a checkpoint)[^\n]*$"):
            export("net.pth", *CUSTOM)


def test_changed_weight_fails_checksum(nets, export):
    torch.save((model := nets.build()).state_dict(), path := Path("net.pth"))
    weights = model[0].weight.detach().numpy().tobytes()
    path.write_bytes(path.read_bytes().replace(weights, weights[::-1]))
    with pytest.raises(EnsembleError, match="wrong checksum"):
        export("net.pth", *CUSTOM)


@pytest.mark.parametrize(
    ("file", "parameters", "evidence"),
    [
        ("Test-ResNet_fold0.ckpt", {}, "the file name"),
        ("resnet18.ckpt", {"args": argparse.Namespace(backbone="test_resnet.r160_in1k")}, "the checkpoint's metadata"),
        pytest.param("resnet18.ckpt", {}, "the names and shapes", marks=pytest.mark.slow),
    ],
)
def test_timm_architecture_is_inferred_and_reported(export, built, file, parameters, evidence):
    model = timm.create_model("test_resnet", num_classes=3, in_chans=1)
    torch.save(lightning_checkpoint(model, **parameters), file)
    assert f"from {evidence}" in export(file).partition("WARNING: inferred timm:test_resnet")[2]
    assert_same_weights(built[0], model)


@pytest.mark.slow
def test_ambiguous_architecture_is_rejected(export):
    """The two architectures differ only in their padding and in the epsilon of their batch normalization."""
    torch.save(timm.create_model("tf_efficientnet_b0", num_classes=3).state_dict(), "fold0.pth")
    with pytest.raises(EnsembleError, match=r"several timm architectures: efficientnet_b0, .*tf_efficientnet_b0"):
        export("fold0.pth")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "options"), [("test_resnet", {"in_chans": 1}), ("test_vit", {"img_size": 32})])
def test_timm_checkpoint_equals_timm(export, predict, name, options):
    model, x = timm.create_model(name, num_classes=3, **options), torch.randn(2, options.get("in_chans", 3), 32, 32)
    save_file(model.state_dict(), "net.safetensors")
    export("net.safetensors", "--arch", f"timm:{name}", "--shape", f"image={x.shape[1]},32,32")
    np.testing.assert_allclose(predict(x, "--strict")["logits"], mean_softmax([model], x), atol=1e-5)


@pytest.mark.slow
def test_torchvision_classifier_has_its_preprocessing(export, predict):
    model = torchvision.models.squeezenet1_1(num_classes=3)
    nn.init.normal_(model.classifier[1].weight, std=0.3)
    torch.save(model.state_dict(), "net.pth")
    assert "Assuming the input [3, 224, 224]" in export("net.pth", "--arch", "torchvision:squeezenet1_1")
    image = torch.randint(256, (1, 256, 256, 3), dtype=torch.uint8)
    pixels = torchvision.models.SqueezeNet1_1_Weights.DEFAULT.transforms()(image.permute(0, 3, 1, 2))
    np.testing.assert_allclose(predict(image, "--image", "256")["logits"], mean_softmax([model], pixels), atol=1e-4)


@pytest.mark.slow
def test_torchvision_segmenter_equals_torchvision(export, predict):
    name, x = "deeplabv3_mobilenet_v3_large", torch.randn(2, 3, 32, 32)
    model = torchvision.models.get_model(name, weights_backbone=None, aux_loss=True)
    model.classifier[4] = nn.Conv2d(256, 3, 1)
    torch.save(model.eval().state_dict(), "net.pth")
    export("net.pth", "--arch", f"torchvision:{name}", "--shape", "image=3,32,32")
    np.testing.assert_allclose(predict(x, "--strict")["logits"], model(x)["out"].softmax(1).detach(), atol=1e-5)
