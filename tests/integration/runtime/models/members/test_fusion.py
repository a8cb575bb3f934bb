"""Members of one architecture are detected from their files, and their fused model returns the same outputs."""

from __future__ import annotations

import subprocess
import sys
import warnings
from itertools import pairwise
from pathlib import Path

import numpy as np
import onnx
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from onnx import TensorProto, helper, numpy_helper
from torch import nn

from ensemble_runtime.config import Member, ModelFormat, ModelSource, Predictions
from ensemble_runtime.models.backends.onnx.model import OnnxModel
from ensemble_runtime.models.backends.registry import architecture_hash
from ensemble_runtime.models.backends.torch.graph import optimize_for_cpu
from ensemble_runtime.models.backends.torch.model import Argument, TorchModel, TorchSignature, load_as_script
from ensemble_runtime.models.backends.wrappers import strip_postprocessing
from ensemble_runtime.models.engines.fusion import onnx_engines, torch_engines
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.fusion.onnx_engines import ExternalWeights
from ensemble_runtime.models.members.fusion import SequentialModel, fuse_members
from ensemble_runtime.models.members.loader import load_member
from support.engines import build_with, fake_timings

ONNX, SCRIPT, EXPORT = ModelFormat.ONNX, ModelFormat.TORCH_SCRIPT, ModelFormat.TORCH_EXPORT
ONNX_ENGINES = ["onnx.fusion.merged", "onnx.fusion.stacked"]


def onnx_net(
    path: Path, seed: int, widths: list[int], opset: int = 17, inner: bool = False, half: bool = False
) -> Path:
    """Write an MLP. With `inner`, it ends in a branch whose subgraphs read outer tensors."""
    random, kind = np.random.default_rng(seed), TensorProto.FLOAT16 if half else TensorProto.FLOAT
    dtype = helper.tensor_dtype_to_np_dtype(kind)
    nodes, weights, last = [], [], "x"
    for i, (given_, made) in enumerate(pairwise(widths)):
        weights += [
            numpy_helper.from_array(random.normal(size=(given_, made)).astype(dtype), f"w{i}"),
            numpy_helper.from_array(random.normal(size=made).astype(dtype), f"b{i}"),
        ]
        nodes += [
            helper.make_node("Gemm", [last, f"w{i}", f"b{i}"], [f"h{i}"]),
            helper.make_node("Tanh", [f"h{i}"], [f"t{i}"]),
        ]
        last = f"t{i}"
    if inner:
        nodes.append(helper.make_node("ReduceSum", ["x"], ["sum"], keepdims=0))
        nodes.append(helper.make_node("Less", ["sum", "zero"], ["low"]))
        weights.append(numpy_helper.from_array(np.float32(0), "zero"))
        value = helper.make_tensor_value_info("z", TensorProto.FLOAT, None)
        then = helper.make_graph([helper.make_node("Neg", [last], ["z"])], "low", [], [value])
        other = helper.make_graph([helper.make_node("Identity", [last], ["z"])], "high", [], [value])
        nodes.append(helper.make_node("If", ["low"], ["y"], then_branch=then, else_branch=other))
    else:
        nodes.append(helper.make_node("Identity", [last], ["y"]))
    graph = helper.make_graph(
        nodes,
        "net",
        [helper.make_tensor_value_info("x", kind, ["n", widths[0]])],
        [helper.make_tensor_value_info("y", kind, ["n", widths[-1]])],
        weights,
    )
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", opset)], ir_version=8), path)
    return path


def torch_net(path: Path, seed: int, width: int, kind: ModelFormat) -> Path:
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, 3)).eval()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        if kind is SCRIPT:
            torch.jit.trace(net, torch.zeros(2, 4)).save(str(path))
        else:
            rows = torch.export.Dim("rows", min=1, max=1024)
            torch.export.save(torch.export.export(net, (torch.zeros(2, 4),), dynamic_shapes=({0: rows},)), path)
    return path


def load_group(paths, kind, core, spec, precision="FP32"):
    """Return the members, their models, and the manifest's inputs and outputs."""
    inputs, outputs = (spec("x", 4),), (spec("y", 3),)
    sources = [ModelSource(uri=path.as_uri(), format=kind) for path in paths]
    members = [Member(name=f"fold-{i}", model=source, precision=precision) for i, source in enumerate(sources)]
    models = [load_member(member, path, inputs, outputs, core) for member, path in zip(members, paths, strict=True)]
    return members, models, inputs, outputs


SAVE_THREE_MODELS = """
import torch
from torch.nn import Linear, ReLU, Sequential, Softmax

for fold in range(3):
    inner = lambda: Sequential(Linear(4, 4), ReLU())
    net = Sequential(inner(), ReLU(), inner(), Linear(4, 3), Softmax(1)).eval()
    torch.jit.trace(net, torch.zeros(2, 4)).save(f"traced{fold}.pt")
    torch.jit.script(net).save(f"scripted{fold}.pt")
"""


@pytest.mark.parametrize("way", ["traced", pytest.param("scripted", marks=pytest.mark.slow)])
def test_models_saved_by_one_script_have_one_architecture(way: str, tmp_path: Path) -> None:
    """torch names the classes of the first model differently from those of later ones."""
    subprocess.run([sys.executable, "-W", "ignore", "-c", SAVE_THREE_MODELS], cwd=tmp_path, check=True)
    assert len({architecture_hash(tmp_path / f"{way}{i}.pt", SCRIPT) for i in range(3)} - {None}) == 1


@settings(deadline=None, max_examples=25)
@given(
    seed=st.integers(0, 10**6),
    hidden=st.lists(st.integers(1, 9), max_size=3),
    count=st.integers(2, 5),
    rows=st.integers(1, 40),
    inner=st.booleans(),
    engine=st.sampled_from(ONNX_ENGINES),
)
def test_fused_onnx_model_matches_members(tmp_path_factory, core, spec, seed, hidden, count, rows, inner, engine):
    folder = tmp_path_factory.mktemp("folds")
    paths = [onnx_net(folder / f"{i}.onnx", seed + i, [4, *hidden, 3], inner=inner) for i in range(count)]
    members, models, inputs, outputs = load_group(paths, ONNX, core, spec)
    fused = build_with(engine, FusionGroup(members, models, paths, inputs, outputs, core))
    x = np.random.default_rng(seed).normal(size=(rows, 4)).astype("f4")
    for found, expected in zip(fused.predict([x]), SequentialModel(models).predict([x]), strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("engine", ONNX_ENGINES)
@pytest.mark.parametrize("half", [False, True], ids=["FP32", "FP16"])
@pytest.mark.parametrize("side_files", [False, True])
def test_large_weights_are_passed_as_external_data(tmp_path, core, spec, monkeypatch, engine, side_files, half):
    """The threshold is lowered to 40 bytes. A graph that contained its weights would be limited to 2 GB."""
    monkeypatch.setattr(onnx_engines, "_MIN_EXTERNAL_BYTES", 40)
    paths = [onnx_net(tmp_path / f"{i}.onnx", i, [4, 32, 3], half=half) for i in range(3)]
    if side_files:
        for path in paths:
            onnx.save(onnx.load(path), path, save_as_external_data=True, location=f"{path.stem}.data", size_threshold=0)
    weights = ExternalWeights()
    sizes, width = [weights.read(path).ByteSize() for path in paths], 2 if half else 4
    assert max(sizes) < 800 and [len(x) // width for x in weights.contents.values()] == 3 * [4 * 32, 32, 32 * 3]
    members, models, inputs, outputs = load_group(paths, ONNX, core, spec, "FP16" if half else "FP32")
    fused = build_with(engine, FusionGroup(members, models, paths, inputs, outputs, core))
    x = np.random.default_rng(0).normal(size=(5, 4)).astype("f4")
    for found, expected in zip(fused.predict([x]), SequentialModel(models).predict([x]), strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-2 if half else 1e-6)


@pytest.mark.parametrize("kind", [SCRIPT, EXPORT])
def test_merged_torch_module_matches_members(tmp_path, core, spec, kind):
    paths = [torch_net(tmp_path / f"{i}.pt", i, 8, kind) for i in range(3)]
    members, models, inputs, outputs = load_group(paths, kind, core, spec)
    fused = build_with("torch.fusion.merged", FusionGroup(members, models, paths, inputs, outputs, core))
    for rows in (1, 2, 17):
        x = np.random.default_rng(rows).normal(size=(rows, 4)).astype("f4")
        for found, expected in zip(fused.predict([x]), SequentialModel(models).predict([x]), strict=True):
            np.testing.assert_allclose(found, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("kind", [SCRIPT, EXPORT])
def test_merged_torch_module_is_traced_on_the_members_device(tmp_path, core, spec, kind, monkeypatch):
    """The meta device computes only shapes and cannot freeze. It rejects any tensor that is left on CPU."""
    monkeypatch.setattr(torch_engines, "optimize_convolutions", lambda traced, **_: traced)
    paths = [torch_net(tmp_path / f"m{i}", i, 8, kind) for i in range(2)]
    members, _, inputs, outputs = load_group(paths, kind, core, spec)
    device, signature = torch.device("meta"), TorchSignature((Argument("x"),))
    there = [
        TorchModel(load_as_script(member, path, inputs, device), signature, member, inputs, outputs, device)
        for member, path in zip(members, paths, strict=True)
    ]
    fused = build_with("torch.fusion.merged", FusionGroup(members, there, paths, inputs, outputs, core))
    answers = fused.forward_on_device([torch.empty(5, *inputs[0].shape, device=device)])
    assert [answer.shape for answer in answers] == 2 * [(5, *outputs[0].shape)]


def test_copies_of_a_torch_member_are_not_deduplicated(tmp_path, core, spec, monkeypatch):
    """Profiling fuses copies of a member, and torch would compute identical ones only once."""
    compiled = []
    monkeypatch.setattr(
        torch_engines, "optimize_for_cpu", lambda *given: compiled.append(optimize_for_cpu(*given)) or compiled[-1]
    )
    paths = [torch_net(tmp_path / f"{i}.pt", i, 8, SCRIPT) for i in range(3)]
    for each in (paths, paths[:1] * 3):
        members, models, inputs, outputs = load_group(each, SCRIPT, core, spec)
        fused = build_with("torch.fusion.merged", FusionGroup(members, models, each, inputs, outputs, core))
        x = np.random.default_rng(0).normal(size=(5, 4)).astype("f4")
        for found, expected in zip(fused.predict([x]), SequentialModel(models).predict([x]), strict=True):
            np.testing.assert_allclose(found, expected, rtol=1e-4, atol=1e-6)
    others, copies = ([node.kind() for node in module.graph.nodes()].count("aten::linear") for module in compiled)
    assert copies == others == 3 * 2


def test_group_runs_sequentially_without_enough_memory(tmp_path, core, spec, monkeypatch):
    paths = [onnx_net(tmp_path / f"{i}.onnx", i, [4, 8, 3]) for i in range(2)]
    given = load_group(paths, ONNX, core, spec)
    free = 3 * sum(path.stat().st_size for path in paths)
    for left, kind in ((free, OnnxModel), (free - 1, type(None))):
        monkeypatch.setattr(onnx_engines, "available_memory", lambda left=left: left)
        members, models, inputs, outputs = given
        found = build_with("onnx.fusion.merged", FusionGroup(members, models, paths, inputs, outputs, core))
        assert type(found) is kind
    assert isinstance(fuse_members(FusionGroup(members, models, paths, inputs, outputs, core), 8), SequentialModel)


@pytest.mark.parametrize("kind", [ONNX, SCRIPT])
def test_members_with_different_postprocessing_are_fused(tmp_path, core, spec, monkeypatch, kind):
    """One member returns logits among probabilities, and one has its own class order."""
    names = ("ant", "bee", "cat")
    inputs, outputs = (spec("x", 4),), (spec("y", 3).model_copy(update={"classes": names}),)
    overrides = [{"classes": ("cat", "ant", "bee")}, {"predictions": "Logits"}, {}]
    members, paths, models = [], [], []
    for i, own in enumerate(overrides):
        path = tmp_path / f"{i}"
        paths.append(onnx_net(path, i, [4, 8, 3]) if kind is ONNX else torch_net(path, i, 8, kind))
        members.append(Member(name=f"m{i}", model=ModelSource(uri=path.as_uri(), format=kind), **own))
        models.append(load_member(members[-1], path, inputs, outputs, core, Predictions.PROBABILITIES))
    x = np.random.default_rng(0).normal(size=(5, 4)).astype("f4")
    expected = SequentialModel(models).predict([x])
    fake_timings(monkeypatch, lambda: [1.0, 0.5])
    fused = fuse_members(FusionGroup(members, models, paths, inputs, outputs, core), 8)
    for model in map(strip_postprocessing, models):
        monkeypatch.setattr(model, "predict", None)
    for found, right in zip(fused.predict([x]), expected, strict=True):
        np.testing.assert_allclose(found, right, rtol=1e-4, atol=1e-6)


def test_group_with_different_opsets_runs_sequentially(tmp_path, core, spec):
    paths = [onnx_net(tmp_path / f"{i}.onnx", i, [4, 3], opset=opset) for i, opset in enumerate((13, 17))]
    members, models, inputs, outputs = load_group(paths, ONNX, core, spec)
    model = fuse_members(FusionGroup(members, models, paths, inputs, outputs, core), 8)
    assert isinstance(model, SequentialModel)
    assert [answer.shape for answer in model.predict([np.zeros((2, 4), "f4")])] == [(2, 3)] * 2


@pytest.mark.parametrize("kind", [ONNX, SCRIPT, EXPORT])
def test_architecture_hash_ignores_weights(tmp_path, kind):
    def net(name: str, seed: int, width: int) -> Path:
        path = tmp_path / name
        return onnx_net(path, seed, [4, width, 3]) if kind is ONNX else torch_net(path, seed, width, kind)

    one, other, wider = net("a", 0, 8), net("b", 1, 8), net("c", 0, 9)
    assert architecture_hash(one, kind) == architecture_hash(other, kind) != architecture_hash(wider, kind)
    assert len(architecture_hash(one, kind)) == 16


def test_unreadable_file_has_no_architecture_hash(tmp_path):
    path = tmp_path / "torn.pt"
    path.write_bytes(b"PK\x03\x04 and no more")
    assert architecture_hash(path, SCRIPT) is None
    assert architecture_hash(path, ONNX) is None
