"""A file that no backend loads is named, with the command that converts it."""

from __future__ import annotations

import gzip
import zipfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from typer.testing import CliRunner

from ensemble_runtime.config import Datatype, Member, ModelSource, TensorSpec
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.members.loader import load_member
from ensemblectl.cli.main import app

WEIGHTS = {"weight": torch.ones(3, 4)}


def write_zip(path, *names):
    with zipfile.ZipFile(path, "w") as archive:
        for name in names:
            archive.writestr(name, "{}")


def write_truncated(path):
    torch.save(WEIGHTS, path)
    path.write_bytes(path.read_bytes()[:-100])


def write_adapter(path):
    save_file(WEIGHTS, path)
    path.with_name("adapter_config.json").write_text("{}")


FILES = {
    "a.safetensors": (lambda x: save_file(WEIGHTS, x), "safetensors.*ensemblectl export FILE --arch"),
    "adapter_model.safetensors": (write_adapter, "PEFT adapter.*ensemblectl export FOLDER"),
    "a.pth": (lambda x: torch.save(WEIGHTS, x), "torch.save.*ensemblectl export"),
    "old.bin": (lambda x: torch.save(WEIGHTS, x, _use_new_zipfile_serialization=False), "torch.save.*export"),
    "a.ckpt": (lambda x: torch.save({"pytorch-lightning_version": "2"}, x), "Lightning.*ensemblectl export"),
    "yolo.pt": (lambda x: torch.save({"model": "ultralytics.nn.tasks"}, x), "yolo export"),
    "cut.ckpt": (write_truncated, "truncated or corrupt"),
    "a.keras": (lambda x: write_zip(x, "config.json", "model.weights.h5"), "Keras.*ensemblectl export"),
    "rows.npz": (lambda x: write_zip(x, "image.npy"), "NumPy arrays"),
    "a.zip": (lambda x: write_zip(x, "model.onnx"), "unzip"),
    "a.onnx.gz": (lambda x: x.write_bytes(gzip.compress(b"model")), "gunzip"),
    "a.tflite": (lambda x: x.write_bytes(b"\x1c\0\0\0TFL3"), "tf2onnx.convert --tflite"),
    "saved_model.pb": (lambda x: x.write_bytes(b"\x08\x01\x12"), "tf2onnx.convert --saved-model"),
    "a.xml": (lambda x: x.write_text('<?xml version="1.0"?>\n<net name="a">'), "OpenVINO"),
    "a.onnx": (lambda x: x.write_text("\n<!DOCTYPE html>"), "HTML page"),
}


@pytest.fixture(params=FILES)
def file(request):
    write, message = FILES[request.param]
    Path("models").mkdir()
    write(path := Path("models", request.param))
    return path, message


def test_init_names_file_and_folder_entry(file):
    path, message = file
    with pytest.raises(EnsembleError, match=f"{path}: .*{message}"):
        CliRunner().invoke(app, ["init", str(path)], catch_exceptions=False)
    result = CliRunner().invoke(app, ["init", "models"])
    assert isinstance(result.exception, EnsembleError)
    assert message.rpartition(".*")[2] in " ".join(f"{result.stderr} {result.exception}".split())


@pytest.mark.parametrize("model_format", ["ONNX", "TorchScript"])
def test_loading_names_file(file, model_format):
    path, message = file
    member = Member(name="m", model=ModelSource(uri=path.absolute().as_uri(), format=model_format))
    specs = (TensorSpec(name="x", datatype=Datatype.FP32, shape=(4,)),)
    with pytest.raises(EnsembleError, match=f"^member 'm': .*{message}"):
        load_member(member, path, specs, specs, default_cpu_device())


def test_truncated_onnx_file_is_named():
    torch.onnx.export(torch.nn.Linear(4, 3), torch.ones(1, 4), path := Path("a.onnx"), dynamo=False)
    path.write_bytes(path.read_bytes()[:150])
    with pytest.raises(EnsembleError, match="truncated or corrupt"):
        CliRunner().invoke(app, ["init", str(path)], catch_exceptions=False)
