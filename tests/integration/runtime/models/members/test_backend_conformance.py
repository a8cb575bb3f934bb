"""Every registered backend passes the conformance check, and a plug-in's format works like a built-in one."""

from __future__ import annotations

import pickle
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from pydantic import ValidationError

from ensemble_runtime.config import Datatype, Member, ModelFormat, ModelSource
from ensemble_runtime.config.formats import format_info, installed_formats
from ensemble_runtime.config.model_description import DescriptionRequest, Signature, TensorSignature
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.files import FoldHeader, write_file
from ensemble_runtime.models.backends import registry
from ensemble_runtime.models.backends.base import ModelBackend, default_cpu_device
from ensemble_runtime.models.backends.torch.graph import suppress_warnings
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.plugins import FormatInfo, check_backend
from ensemblectl.importing.describe.models import describe
from support.trees import make_table, save, train

WEIGHTS = np.arange(12, dtype=np.float32).reshape(4, 3)


class LinearModel:
    def __init__(self, weights):
        self.weights = weights

    def predict(self, inputs):
        return [inputs[0] @ self.weights]


class LinearBackend(ModelBackend):
    """A backend with only the required methods."""

    def read_signature(self, path):
        features, classes = np.load(path).shape
        x = TensorSignature(name="x", datatype=Datatype.FP32, shape=(-1, features))
        y = TensorSignature(name="y", datatype=Datatype.FP32, shape=(-1, classes))
        return Signature(format=self.name, inputs=(x,), outputs=(y,))

    def load(self, member, path, inputs, outputs, device):
        return LinearModel(np.load(path))


class UnpicklingBackend(LinearBackend):
    """A backend that never looks at `allowPickle`."""

    def read_signature(self, path):
        np.load(path, allow_pickle=True)
        x = TensorSignature(name="x", datatype=Datatype.FP32, shape=(-1, 4))
        y = TensorSignature(name="y", datatype=Datatype.FP32, shape=(-1, 3))
        return Signature(format=self.name, inputs=(x,), outputs=(y,))

    def load(self, member, path, inputs, outputs, device):
        return LinearModel(np.load(path, allow_pickle=True))


WEIGHTS_FORMAT = FormatInfo(suffixes=(".weights",), may_contain_pickle=True)


@pytest.fixture
def plugin_file(tmp_path, monkeypatch) -> Iterator[Path]:
    """Register `LinearBackend` as `Npy` and a backend that cannot be imported, and yield a model file."""
    metadata = tmp_path / "site" / "linear_plugin-1.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Name: linear-plugin\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text(
        "[ensembles.backends]\nNpy = linear_plugin:LinearBackend\nBroken = absent_package:Backend\n"
        "Weights = linear_plugin:UnpicklingBackend\n[ensembles.formats]\nWeights = linear_plugin:WEIGHTS_FORMAT\n"
    )
    monkeypatch.syspath_prepend(metadata.parent)
    monkeypatch.setitem(sys.modules, "linear_plugin", sys.modules[__name__])
    monkeypatch.setattr(registry, "BACKENDS", registry.Registry(registry.BACKENDS_GROUP))
    np.save(tmp_path / "model.npy", WEIGHTS)
    yield tmp_path / "model.npy"
    registry.get_backend.cache_clear()


def write_torch(name: str, path: Path) -> Path:
    model, example = torch.nn.Linear(4, 3).eval(), (torch.zeros(2, 4),)
    with suppress_warnings():
        if name == ModelFormat.TORCH_SCRIPT:
            torch.jit.trace(model, example).save(str(path))
        else:
            assert name == ModelFormat.TORCH_EXPORT, f"add an example file for {name}"
            torch.export.save(torch.export.export(model, example, dynamic_shapes=({0: torch.export.Dim("n")},)), path)
    return path


def write_autogluon_fold(path: Path) -> Path:
    """Write the fold of a regressor on its fast path, which does not need AutoGluon."""
    layer = ("linear", WEIGHTS[:, :1], np.zeros(1, np.float32))
    content = {"kind": "MLP", "model": {"layers": [layer]}, "encoder": None}
    write_file(path, FoldHeader(input_width=4, output_width=1), content)
    return path


@pytest.mark.parametrize(
    "name", [name for name in installed_formats() if not format_info(name).is_tokenizer and name != "Python"]
)
def test_registered_backend_conforms(name, onnx_mlp, spec, tmp_path):
    if name == "AutoGluon":
        return check_backend(name, write_autogluon_fold(tmp_path / "fold"), allow_pickle=True)
    if format_info(name).is_tabular:
        return check_backend(name, save(train(name, make_table()), tmp_path))
    path = onnx_mlp() if name == ModelFormat.ONNX else write_torch(name, tmp_path / "model.pt2")
    check_backend(name, path, [spec("y", 3)])


def test_tokenizer_is_rejected_as_model(loaded, spec, tmp_path):
    (tmp_path / "tokenizer.json").write_text("{}")
    with pytest.raises(ModelInvalidError, match="`prepare`"):
        loaded(tmp_path / "tokenizer.json", [spec("x", 4)], [spec("y", 3)], ModelFormat.TOKENIZER)


def test_minimal_plugin_conforms(plugin_file):
    check_backend("Npy", plugin_file)


def test_conformance_check_finds_modified_inputs(plugin_file, monkeypatch):
    monkeypatch.setattr(LinearModel, "predict", lambda _, inputs: [np.negative(inputs[0], out=inputs[0]) @ WEIGHTS])
    with pytest.raises(AssertionError, match="modifies its inputs"):
        check_backend("Npy", plugin_file)


def test_conformance_check_finds_invalid_attribute(plugin_file, monkeypatch):
    monkeypatch.setattr(LinearModel, "framework", "linear.cpu", raising=False)
    with pytest.raises(AssertionError, match="`framework`"):
        check_backend("Npy", plugin_file)


def test_plugin_format_with_pickles_needs_the_opt_in(plugin_file, spec, tmp_path):
    def load(path, **fields):
        member = Member(name="m", model=ModelSource(uri=path.as_uri(), format="Weights", **fields))
        return load_member(member, path, (spec("x", 4),), (spec("y", 3),), default_cpu_device())

    def describe_file(**fields):
        (described,) = describe(DescriptionRequest(files=(str(pickled),), **fields), tmp_path / "cache")
        return described

    pickled = tmp_path / "model.weights"
    pickled.write_bytes(pickle.dumps(WEIGHTS))
    with pytest.raises(ModelInvalidError, match="allowPickle"):
        load(pickled)
    assert "--allow-pickle" in describe_file().refused
    assert describe_file(allow_pickle=True).signature.is_pickled
    for model in (load(pickled, allow_pickle=True), load(plugin_file)):  # a file without pickles needs none
        np.testing.assert_array_equal(model.predict([np.eye(4, dtype=np.float32)])[0], WEIGHTS)


def test_plugin_file_is_described_and_loaded(plugin_file, loaded, spec, tmp_path):
    (described,) = describe(DescriptionRequest(files=(str(plugin_file),)), tmp_path / "cache")
    assert described.signature.format == "Npy"
    assert [output.shape for output in described.sample.outputs] == [(-1, 3)]
    model = loaded(plugin_file, [spec("x", 4)], [spec("y", 3)], "Npy")
    np.testing.assert_array_equal(model.predict([np.eye(4, dtype=np.float32)])[0], WEIGHTS)


def test_plugin_exception_is_reported_as_invalid_model(plugin_file, loaded, spec):
    plugin_file.write_text("damaged")
    with pytest.raises(ModelInvalidError, match="member 'm': cannot be loaded as Npy"):
        loaded(plugin_file, [spec("x", 4)], [spec("y", 3)], "Npy")


def test_broken_plugin_affects_only_its_own_format(plugin_file, onnx_mlp, loaded, spec):
    assert registry.detect_format(onnx_mlp()) is ModelFormat.ONNX
    with pytest.raises(ModelInvalidError, match="absent_package"):
        loaded(plugin_file, [spec("x", 4)], [spec("y", 3)], "Broken")


def test_unknown_format_is_rejected_with_valid_names(onnx_mlp, loaded, spec):
    with pytest.raises(ModelInvalidError, match=r"`model.format`: got Onxx, expected one of .*ONNX"):
        loaded(onnx_mlp(), [spec("x", 4)], [spec("y", 3)], "Onxx")


def test_format_field_accepts_built_in_and_plugin_names():
    assert ModelSource(uri="file:///m", format="onnx").format is ModelFormat.ONNX
    assert ModelSource(uri="file:///m", format="Npy").format == "Npy"
    with pytest.raises(ValidationError):
        ModelSource(uri="file:///m", format="not a name")


def test_format_info_imports_no_model_library():
    code = (
        "import sys; from ensemble_runtime.config.formats import model_suffixes; model_suffixes(); "
        "print({'numpy', 'onnx', 'onnxruntime', 'torch'} & {*sys.modules})"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "set()"
