"""torch members on a torch without TorchScript. On releases before 2.16, the tests remove its functions."""

from __future__ import annotations

import zipfile

import numpy as np
import pytest
import torch
from torch import nn

from ensemble_runtime.config import Datatype, Member, ModelFormat
from ensemble_runtime.data.storage.artifacts import FOLDER_VARIABLE
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.registry import read_signature
from ensemble_runtime.models.engines import torch_onnx
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.guard import unwrap_engine
from ensemble_runtime.models.members.fusion import fusion_candidates
from support.engines import fake_timings


@pytest.fixture(autouse=True)
def _without_torchscript(monkeypatch, tmp_path):
    for name in ("load", "save", "script", "trace", "freeze", "optimize_for_inference"):
        monkeypatch.delattr(torch.jit, name, raising=False)
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "cache"))
    fake_timings(monkeypatch, lambda: (2.0, 1.0))


class Words(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.head = nn.Embedding(9, 4), nn.Linear(4, 3)

    def forward(self, ids):
        return self.head(self.words(ids).mean(1))


class Cumulative(nn.Module):
    def forward(self, x):
        return x.cumsum(1)


def save(net, example, path, axes=(0,)):
    shapes = (dict.fromkeys(axes, torch.export.Dim.DYNAMIC),)
    torch.export.save(torch.export.export(net.eval(), (example,), dynamic_shapes=shapes), path)
    return path


def test_exported_program_runs_in_onnx_runtime_and_rejects_bad_indices(loaded, spec, tmp_path):
    net, ids = Words(), np.random.default_rng(0).integers(0, 9, (7, 11))
    path = save(net, torch.from_numpy(ids), tmp_path / "m.pt2", (0, 1))
    model = loaded(path, [spec("ids", -1, datatype=Datatype.INT64)], [spec("y", 3)], ModelFormat.TORCH_EXPORT)
    assert isinstance(unwrap_engine(model).module, torch_onnx.OnnxSession)
    np.testing.assert_allclose(model.predict([ids])[0], net(torch.from_numpy(ids)).detach(), atol=1e-6)
    with pytest.raises(IndexError):
        model.predict([np.array([[1, -1]])])


@pytest.mark.slow
def test_group_is_fused_from_the_cached_exports(loaded, spec, core, tmp_path, monkeypatch):
    nets, x = [nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3)) for _ in range(2)], torch.randn(5, 6)
    paths = [save(net, x, tmp_path / f"{i}.pt2") for i, net in enumerate(nets)]
    tensors = (spec("x", 6),), (spec("y", 3),)
    models = [loaded(path, *tensors, ModelFormat.TORCH_EXPORT) for path in paths]
    members = [Member(name=f"m{p.stem}", model={"uri": p.as_uri(), "format": "TorchExport"}) for p in paths]
    monkeypatch.setattr(torch.onnx, "export", None)
    candidates = fusion_candidates(FusionGroup(members, models, paths, *tensors, core))
    assert [each.name for each in candidates] == ["torch.fusion.onnx-merged", "torch.fusion.onnx-stacked"]
    for candidate in candidates:
        np.testing.assert_allclose(candidate.build().predict([x.numpy()]), [net(x).detach() for net in nets], atol=1e-6)


def test_unsupported_operator_stays_in_torch(loaded, spec, tmp_path, caplog):
    path = save(Cumulative(), torch.ones(2, 3), tmp_path / "m.pt2")
    model = loaded(path, [spec("x", 3)], [spec("y", 3)], ModelFormat.TORCH_EXPORT)
    assert isinstance(model.module, torch.fx.GraphModule) and "engine" not in caplog.text
    assert model.predict([np.ones((1, 3), np.float32)])[0].tolist() == [[1, 2, 3]]


def test_torchscript_member_is_one_clear_error(loaded, spec, tmp_path):
    with zipfile.ZipFile(path := tmp_path / "m.pt", "w") as archive:
        archive.writestr("m/constants.pkl", b"")
    message = r"cannot load TorchScript.*torch\.export\.save.*torch<2\.16"
    with pytest.raises(ModelInvalidError, match=message):
        loaded(path, [spec("x", 3)], [spec("y", 3)], ModelFormat.TORCH_SCRIPT)
    with pytest.raises(ModelInvalidError, match=message):
        read_signature(path, ModelFormat.TORCH_SCRIPT)
