"""Members with a frozen backbone are loaded as one merged graph, and each keeps its own output."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import onnx
import pytest
import torch

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.commands.messages.profiling import ProfileRequest
from ensemble_runtime.config import Combination, Member, Precision, Predictions, TensorSpec
from ensemble_runtime.data.storage.artifacts import FOLDER_VARIABLE
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.engines.fusion import shared_graph
from ensemble_runtime.models.engines.guard import unwrap_reference
from ensemble_runtime.models.engines.openvino import native_precisions
from ensemble_runtime.models.engines.tuning_cache import MemoryStore, TuningCache
from ensemble_runtime.models.members import shared_layers
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.models.members.shared_layers import SharingGroup, load_sharing_group
from ensemblectl.running.local.profiling import may_share_layers
from support.frozen_backbones import CLASSES, COLUMNS, WIDTH, describe_file, make_net, make_rows, run_net, save_net
from support.language_models import write_repository
from support.saving import softmax

INPUTS = (TensorSpec(name="x", datatype="FP32", shape=(COLUMNS,)),)
OUTPUTS = (TensorSpec(name="y", datatype="FP32", shape=(CLASSES,)),)
OPENVINO = "onnx.cpu.openvino"


def make_group(folder: Path, nets, suffix: str = ".onnx", **fields) -> SharingGroup:
    paths = [save_net(net, folder / f"m{index}{suffix}") for index, net in enumerate(nets)]
    members = [Member(name=path.stem, model=describe_file(path), **fields) for path in paths]
    return SharingGroup(members, [(path, None) for path in paths], INPUTS, OUTPUTS, default_cpu_device())


def load(group: SharingGroup, predictions=Predictions.VALUES, cache=None):
    return load_sharing_group(group, Combination(predictions=predictions), predictions, cache=cache)


def assert_outputs(model, nets, tolerance: float = 1e-5) -> None:
    for rows in map(make_rows, (1, 5)):
        np.testing.assert_allclose(model.predict([rows]), [run_net(net, rows) for net in nets], atol=tolerance)


def count_backbones(model) -> int:
    weights = unwrap_reference(model).read_graph().graph.initializer
    return sum(list(tensor.dims) == [WIDTH, WIDTH] for tensor in weights)


@pytest.mark.parametrize("suffix", [".onnx", ".pt", pytest.param(".pt2", marks=pytest.mark.slow)])
def test_heads_of_different_structures_share_their_backbone(tmp_path, suffix):
    nets = [make_net(0), make_net(1), make_net(2), make_net(0, backbone=1)]

    model = load(make_group(tmp_path, nets, suffix))

    assert_outputs(model, nets)
    assert count_backbones(model) == 2


@pytest.mark.parametrize("precision", [Precision.FP32, Precision.BF16])
def test_group_runs_in_openvino(tmp_path, precision):
    """Without BF16 instructions, OpenVINO computes in FP32."""
    nets, cache = [make_net(0), make_net(1)], TuningCache(MemoryStore())

    model = load(make_group(tmp_path, nets, precision=precision, engines={"pin": [OPENVINO]}), cache=cache)

    assert cache.list_active() == [OPENVINO]
    is_reduced = precision in native_precisions()
    assert_outputs(model, nets, 2e-2 if is_reduced else 1e-5)
    compiled = model.model.session._compiled
    assert compiled.get_property("INFERENCE_PRECISION_HINT").get_type_name() == ("bf16" if is_reduced else "f32")


def test_each_member_keeps_its_own_postprocessing_and_outputs(tmp_path):
    nets = [make_net(0), make_net(1), make_net(2, classes=5)]
    group = make_group(tmp_path, nets, predictions="Logits")
    outputs = (
        OUTPUTS[0].model_copy(update={"classes": tuple("abc")}),
        TensorSpec(name="z", datatype="FP32", shape=(5,)),
    )
    settings = [{"returns": ("y",)}, {"returns": ("y",), "classes": tuple("cba")}, {"returns": ("z",)}]
    members = [member.model_copy(update=own) for member, own in zip(group.members, settings, strict=True)]
    rows = make_rows(2)
    first, second, third = (softmax(run_net(net, rows)) for net in nets)

    actual = load(replace(group, members=members, outputs=outputs), Predictions.PROBABILITIES).predict([rows])

    for values, expected in zip(actual, [first, 0, second[:, ::-1], 0, 0, third], strict=True):
        np.testing.assert_allclose(values, expected, atol=1e-6)


def test_language_models_are_merged_behind_their_tokenizer(tmp_path):
    scores = [{"good": (0, 4), "bad": (4, 0)}, {"good": (1, 2), "bad": (3, 1)}]
    folders = [write_repository(tmp_path / f"m{index}", own, positions=12) for index, own in enumerate(scores)]
    tokenizer = folders[0] / "tokenizer.json"
    prepare = describe_file(tokenizer)
    files = [(folder / "model.onnx", tokenizer) for folder in folders]
    members = [Member(name=path.parent.name, model=describe_file(path), prepare=prepare) for path, _ in files]
    inputs = (TensorSpec(name="text", datatype="BYTES", shape=(1,)),)
    outputs = (TensorSpec(name="logits", datatype="FP32", shape=(2,)),)
    texts = [np.array([[b"good"], [b"bad " * 5 + b"good " * 30]], inputs[0].numpy)]

    actual = load(SharingGroup(members, files, inputs, outputs, default_cpu_device())).predict(texts)

    for values, member, (path, _) in zip(actual, members, files, strict=True):
        alone = load_member(member, path, inputs, outputs, default_cpu_device(), prepare=tokenizer)
        np.testing.assert_allclose(values, alone.predict(texts)[0], rtol=1e-6)


def test_member_whose_outputs_contradict_the_manifest_is_named(tmp_path):
    group = make_group(tmp_path, [torch.nn.Sequential(make_net(0), torch.nn.Softmax(1)), make_net(1)])
    outputs = (TensorSpec(name="y", datatype="FP32", shape=(CLASSES,), kind="MultiClass"),)
    with pytest.raises(ModelInvalidError, match=r"member 'm1'.*expected probabilities"):
        load(replace(group, outputs=outputs), Predictions.PROBABILITIES)


def test_group_with_a_random_member_is_not_merged(tmp_path, caplog):
    group = make_group(tmp_path, [make_net(0), make_net(1)])
    path, _ = group.files[1]
    model = onnx.load(path)
    next(node for node in model.graph.node if node.op_type == "Tanh").op_type = "RandomUniformLike"
    onnx.save(model, path)

    assert load(group) is None
    assert "'m1'" in caplog.text and "RandomUniformLike" in caplog.text


def test_torch_member_whose_engines_are_disabled_is_not_converted(tmp_path):
    assert load(make_group(tmp_path, [make_net(0), make_net(1)], ".pt", engines={"disable": ["*"]})) is None


def test_merged_graph_that_differs_from_a_member_is_rejected(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(shared_graph, "_hash_weight", lambda tensor: shared_graph._hash(tensor.name))

    assert load(make_group(tmp_path, [make_net(0), make_net(2)])) is None
    assert "differs from 'm1'" in caplog.text


def test_cached_graph_is_used_until_a_member_is_replaced(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "engines"))
    nets = [make_net(0), make_net(1)]
    group = make_group(tmp_path, nets, engines={"disable": ["*"]})
    load(group)

    with monkeypatch.context() as patch:
        patch.setattr(shared_layers, "MergedGraph", None)
        assert_outputs(load(group), nets)

    nets[1] = make_net(3)
    save_net(nets[1], group.files[1][0])
    assert_outputs(load(group), nets)


@pytest.mark.parametrize("suffix", [".onnx", pytest.param(".pt", marks=pytest.mark.slow)])
def test_full_profiles_have_the_same_digests_for_the_backbone_only(tmp_path, suffix):
    group = make_group(tmp_path, [make_net(0), make_net(1)], suffix)
    profiles = []
    for member in group.members:
        known = [{"batchSize": 1, "seconds": 0.1, "memoryBytes": 2**20}]
        request = {"members": [member], "inputs": INPUTS, "outputs": OUTPUTS, "devices": [group.device]}
        command = [sys.executable, "-m", "ensemble_runtime", "profile", "/dev/stdin", "--cache", tmp_path]
        text = ProfileRequest(**request, batch_sizes=[1], known=known).model_dump_json(by_alias=True)
        done = subprocess.run(command, input=text, capture_output=True, text=True, check=True)
        profiles += [record["layers"] for record in map(json.loads, done.stdout.splitlines()) if "layers" in record]

    first, second = ([layer["digest"] for layer in layers] for layers in profiles)
    assert first[:2] == second[:2] and set(first[2:]).isdisjoint(second[2:])
    assert profiles[0][1]["weights"] == pytest.approx(0.994)
    assert profiles[0][-1]["time"] == 1


@pytest.mark.parametrize("suffix", [".pt", pytest.param(".pt2", marks=pytest.mark.slow)])
def test_quick_profile_converts_only_torch_members_with_a_common_weight(tmp_path, suffix):
    group = make_group(tmp_path, [make_net(0), make_net(1), make_net(2, backbone=1)], suffix)
    members = [{"name": member.name, "model": member.model} for member in group.members]
    spec = EnsembleSpec(members=members, inputs=INPUTS, outputs=OUTPUTS)

    assert [may_share_layers(spec, member) for member in spec.members] == [True, True, False]
