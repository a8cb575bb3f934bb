"""Stacked torch modules match their members, for every supported layer and batch size."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from ensemble_runtime.config import Datatype, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.engines.base import UnstackableError
from ensemble_runtime.models.engines.fusion import group
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.guard import unwrap_engine
from ensemble_runtime.models.engines.tuning_cache import TuningCache
from ensemble_runtime.models.members.fusion import SequentialModel, fuse_members
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.server.shm.arena import TEXT_BYTES
from ensemble_runtime.server.shm.rings import SharedText
from support.engines import build_with, fake_timings

SCRIPT, EXPORT = ModelFormat.TORCH_SCRIPT, ModelFormat.TORCH_EXPORT


class Lambda(nn.Module):
    """A module made of layers and a function that applies them."""

    def __init__(self, compute: Callable[..., Any], **layers: nn.Module) -> None:
        super().__init__()
        self._compute, self._names = compute, list(layers)
        for name, layer in layers.items():
            self.add_module(name, layer)

    def forward(self, x: torch.Tensor) -> Any:
        return self._compute(x, **{name: getattr(self, name) for name in self._names})


def convolutional() -> nn.Module:
    """Build a CNN with groups, a shortcut, pooling and three kinds of norm."""

    def compute(x: torch.Tensor, first: Any, second: Any, third: Any, norms: Any, head: Any) -> torch.Tensor:
        x = torch.relu(norms[0](first(x)))
        x = x + nn.functional.silu(norms[1](second(x)))
        x = nn.functional.max_pool2d(nn.functional.hardswish(third(x)), 2)
        return head(norms[2](nn.functional.adaptive_avg_pool2d(x, 1).flatten(1)))

    norms = nn.ModuleList([nn.BatchNorm2d(8), nn.GroupNorm(2, 8), nn.BatchNorm1d(6)])
    for norm in (norms[0], norms[2]):
        norm.running_mean.normal_()
        norm.running_var.uniform_(0.5, 2)
    kernels = nn.Conv2d(3, 8, 3, padding=1), nn.Conv2d(8, 8, 3, padding=1, groups=4), nn.Conv2d(8, 6, 1, bias=False)
    return Lambda(compute, first=kernels[0], second=kernels[1], third=kernels[2], norms=norms, head=nn.Linear(6, 3))


def attentive() -> nn.Module:
    """Build an embedding followed by a transformer layer."""

    def compute(x: torch.Tensor, words: Any, places: Any, layer: Any, head: Any) -> torch.Tensor:
        tokens = words(x) + places(torch.arange(x.shape[1], device=x.device))
        first, rest = layer(tokens).split([1, x.shape[1] - 1], 1)
        both = torch.cat([first.squeeze(1), rest.mean(1)], -1)
        return torch.softmax(head(both), -1)

    layer = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True, activation="gelu")
    return Lambda(compute, words=nn.Embedding(20, 8), places=nn.Embedding(6, 8), layer=layer, head=nn.Linear(16, 3))


def masked() -> nn.Module:
    """Build attention with a padding mask that is computed from indices, as in Hugging Face models."""

    def compute(x: torch.Tensor, words: Any, head: Any) -> torch.Tensor:
        rows, places = (torch.arange(size, device=x.device) for size in x.shape)
        kept = (places < 5) & (x > 3)[rows[:, None], places] | (places == 0)
        mask = kept[:, None, None].expand(x.shape[0], -1, x.shape[1], -1)
        tokens = words(x).unsqueeze(1)
        found = nn.functional.scaled_dot_product_attention(tokens, tokens, tokens, attn_mask=mask)
        return head(found.squeeze(1).mean(1))

    return Lambda(compute, words=nn.Embedding(20, 8), head=nn.Linear(8, 3))


def shifted() -> nn.Module:
    """Build a model that rolls and gathers values, as Swin and DeBERTa do."""

    def compute(x: torch.Tensor, layer: Any, head: Any) -> torch.Tensor:
        found = nn.functional.pad(layer(x), (1, 2)).roll([2], [1])
        order = torch.tensor([[3, 0], [1, 1]], device=x.device)
        near = found[:, order].flatten(1)
        far = found.unsqueeze(1).repeat(1, 2, 1).gather(-1, order.expand(x.shape[0], -1, -1)).flatten(1)
        return head(torch.cat([near, far], -1))

    return Lambda(compute, layer=nn.Linear(4, 5), head=nn.Linear(8, 3))


def recurrent() -> nn.Module:
    return Lambda(
        lambda x, lstm, head: head(lstm(x)[0][:, -1]), lstm=nn.LSTM(4, 5, 2, batch_first=True), head=nn.Linear(5, 3)
    )


def dense() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 7), nn.GELU(), nn.LayerNorm(7), nn.Linear(7, 3, bias=False), nn.LogSoftmax(-1))


def standardised() -> nn.Module:
    """Build a model that standardizes with training statistics that are literals in its code."""
    mean, spread, warmth = (0.5 + torch.rand(3)).tolist()
    return Lambda(
        lambda x, a, b: torch.softmax(b(torch.relu(a((x - mean) / spread))) * warmth, -1),
        a=nn.Linear(4, 5),
        b=nn.Linear(5, 3),
    )


def two_outputs() -> nn.Module:
    """Build a model with two outputs, of which the manifest declares only the second."""
    return Lambda(lambda x, a, b: {"hidden": a(x), "y": b(torch.tanh(a(x)))}, a=nn.Linear(4, 5), b=nn.Linear(5, 3))


BUILDS = {
    "convolutional": (convolutional, (3, 8, 8), Datatype.FP32),
    "attentive": (attentive, (6,), Datatype.INT64),
    "masked": (masked, (6,), Datatype.INT64),
    "recurrent": (recurrent, (7, 4), Datatype.FP32),
    "shifted": (shifted, (4,), Datatype.FP32),
    "dense": (dense, (4,), Datatype.FP32),
    "standardised": (standardised, (4,), Datatype.FP32),
    "two answers": (two_outputs, (4,), Datatype.FP32),
}


def saved(path: Path, net: nn.Module, example: torch.Tensor, kind: ModelFormat) -> Path:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        if kind is SCRIPT:
            torch.jit.trace(net, example, strict=False, check_trace=False).save(str(path))
        else:
            rows = torch.export.Dim("rows", min=1, max=1024)
            torch.export.save(torch.export.export(net, (example,), dynamic_shapes=({0: rows},)), path)
    return path


def members_of(folder: Path, name: str, kind: ModelFormat, core: Any, count: int = 3) -> tuple[Any, ...]:
    build, shape, datatype = BUILDS[name]
    inputs = (TensorSpec(name="x", datatype=datatype, shape=shape),)
    outputs = (TensorSpec(name="y", datatype=Datatype.FP32, shape=(3,)),)
    example = torch.ones(2, *shape, dtype=torch.int64 if datatype is Datatype.INT64 else torch.float32)
    paths = []
    for seed in range(count):
        torch.manual_seed(seed)
        paths.append(saved(folder / f"{seed}.pt2", build().eval(), example, kind))
    members = [Member(name=f"fold-{p.stem}", model=ModelSource(uri=p.as_uri(), format=kind)) for p in paths]
    models = [load_member(member, path, inputs, outputs, core) for member, path in zip(members, paths, strict=True)]
    for model in models:
        warm_up("m", model, inputs, outputs, 2)
    return models, members, paths, inputs, outputs


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("convolutional", SCRIPT),
        pytest.param("convolutional", EXPORT, marks=pytest.mark.slow),
        ("attentive", SCRIPT),
        pytest.param("attentive", EXPORT, marks=pytest.mark.slow),
        ("masked", SCRIPT),
        pytest.param("masked", EXPORT, marks=pytest.mark.slow),
        ("recurrent", SCRIPT),
        ("shifted", SCRIPT),
        pytest.param("shifted", EXPORT, marks=pytest.mark.slow),
        ("dense", SCRIPT),
        ("standardised", SCRIPT),
        pytest.param("standardised", EXPORT, marks=pytest.mark.slow),
        ("two answers", EXPORT),
    ],
)
def test_stacked_module_matches_members(tmp_path: Path, core: Any, name: str, kind: ModelFormat) -> None:
    models, members, paths, inputs, outputs = members_of(tmp_path, name, kind, core)
    check_outputs(
        build_with("torch.fusion.stacked", FusionGroup(members, models, paths, inputs, outputs, core)),
        models,
        inputs,
        name,
    )


@pytest.mark.parametrize(
    ("name", "engines"), [("convolutional", 2), ("attentive", 2), ("recurrent", 2), ("dense", 2), ("two answers", 0)]
)
def test_exported_group_matches_members(tmp_path: Path, core: Any, name: str, engines: int) -> None:
    models, members, paths, inputs, outputs = members_of(tmp_path, name, SCRIPT, core)
    target = FusionGroup(members, models, paths, inputs, outputs, core)
    built = [build_with(f"torch.fusion.onnx-{layout}", target) for layout in ("merged", "stacked")]
    found = [model for model in built if model is not None]
    assert len(found) == engines
    for model_of_group in found:
        check_outputs(model_of_group, models, inputs, name)


def check_outputs(fused: Any, models: Any, inputs: Any, name: str) -> None:
    assert fused is not None
    for rows in (1, 2, 5):
        random = np.random.default_rng(rows)
        shape = (rows, *inputs[0].shape)
        x = (
            random.integers(0, 20, shape)
            if BUILDS[name][2] is Datatype.INT64
            else random.normal(size=shape).astype("f4")
        )
        for found, expected in zip(fused.predict([x]), SequentialModel(models).predict([x]), strict=True):
            np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-5)


def test_unsupported_operator_falls_back_to_another_engine(tmp_path: Path, core: Any) -> None:
    """Stacking does not support TorchScript dictionaries."""
    models, members, paths, inputs, outputs = members_of(tmp_path, "two answers", SCRIPT, core, 2)
    with pytest.raises(UnstackableError, match="DictConstruct"):
        build_with("torch.fusion.stacked", FusionGroup(members, models, paths, inputs, outputs, core))
    found = fuse_members(FusionGroup(members, models, paths, inputs, outputs, core), 2)
    x = np.ones((2, 4), "f4")
    np.testing.assert_allclose(found.predict([x])[1], models[1].predict([x])[0], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("reloads", [False, True])
def test_each_batch_size_gets_its_own_engine(
    tmp_path: Path, core: Any, monkeypatch: pytest.MonkeyPatch, reloads: bool
) -> None:
    """Stacking wins for one row, merging up to eight, and the members above that. A reload uses the cache."""
    models, members, paths, inputs, outputs = members_of(tmp_path, "dense", SCRIPT, core, 2)
    wins, loses = [1.0, 0.5], [1.0, 2.0]
    timings = iter([wins, loses, loses, loses, wins, loses] + [loses] * 6)  # by engine, then by batch size
    fake_timings(monkeypatch, lambda: next(timings))
    cache = TuningCache(SharedText(memoryview(bytearray(TEXT_BYTES))))
    found = fuse_members(FusionGroup(members, models, paths, inputs, outputs, core), 64, cache)
    if reloads:
        found = fuse_members(FusionGroup(members, models, paths, inputs, outputs, core), 64, cache)
    batch_sizes: list[int] = []
    for model in models:
        monkeypatch.setattr(
            model, "predict", lambda x, predict=model.predict: batch_sizes.append(len(x[0])) or predict(x)
        )
    for rows in (1, 2, 8, 9, 64, 65):
        x = np.random.default_rng(rows).normal(size=(rows, 4)).astype("f4")
        results = found.predict([x])
        assert [len(result) for result in results] == [rows, rows]
    assert batch_sizes == [9, 9, 64, 64, 65, 65]


def test_large_group_keeps_one_engine(tmp_path: Path, core: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """An engine that is slower at any batch size is not selected."""
    models, members, paths, inputs, outputs = members_of(tmp_path, "dense", SCRIPT, core, 2)
    monkeypatch.setattr(group, "MAX_SMALL_GROUP_BYTES", 0)
    for full, kind in ((2.0, SequentialModel), (0.9, type(unwrap_engine(models[0])))):
        timings = iter([[1.0, 0.5], [1.0, 0.5], [1.0, full]] * 2)
        fake_timings(monkeypatch, timings.__next__)
        assert isinstance(
            unwrap_engine(fuse_members(FusionGroup(members, models, paths, inputs, outputs, core), 64)), kind
        )
