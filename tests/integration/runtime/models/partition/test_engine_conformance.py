"""The conformance test of the `Engine` extension point, which every registered engine runs.

Stream engines run on the CUDA stubs. The other kinds run on CPU, where their results can be checked just as well.
"""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from ensemble_runtime import config
from ensemble_runtime.config.member import Engines
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.backends.registry import get_backend
from ensemble_runtime.models.devices.cuda import CudaContext
from ensemble_runtime.models.engines.base import Engine, ModelTarget
from ensemble_runtime.models.engines.cuda import torch_graphs
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs
from ensemble_runtime.models.engines.cuda.streams import create_stream_executor, padded_sizes
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.guard import unwrap_engine
from ensemble_runtime.models.engines.registry import ENGINES, load_engine
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.plugins import check_engine
from support.engines import build_with
from support.gpu.deferred_torch import CORE, DeferredTorchStream
from support.gpu.fake_gpu import DEVICE
from support.gpu.member_checks import LARGEST, SMALL, Member, check_batches, save_onnx
from support.trees import make_inputs, make_table, predict, save, train

SUFFIXES = {"onnx": "onnx", "torch": "pt"}
SPECIALIZED = ("attention", "float16", "int8", "tensorrt")
"""Engines that need a certain model, precision or library, and have their own tests."""


def engines_of(*kinds: str) -> list[str]:
    return [name for name in ENGINES.list_names() if name.split(".")[0] in SUFFIXES and name.split(".")[1] in kinds]


def check_outputs(model, members: list[Member]) -> None:
    """Check the outputs at several batch sizes, and that the inputs stay unchanged."""
    for rows in (1, 2, 7):
        x = members[0].x[:rows].copy()
        for actual, member in zip(model.predict([x]), members, strict=True):
            assert actual.dtype == np.float32
            np.testing.assert_allclose(actual, member.expected[:rows], atol=1e-4 * np.abs(member.expected).max())
        np.testing.assert_array_equal(x, members[0].x[:rows])


@pytest.mark.parametrize("name", ENGINES.list_names())
def test_engine_is_named_by_framework_and_kind(name: str) -> None:
    engine = load_engine(name)
    assert isinstance(engine, Engine) and engine.name == name
    assert len(name.split(".")) == 3 and "," not in name


@pytest.mark.parametrize("name", [name for name in engines_of("cpu", "gpu") if not name.endswith(SPECIALIZED)])
def test_model_engine_matches_reference_and_leaves_it_usable(name: str, tmp_path: Path) -> None:
    member = Member(tmp_path, SUFFIXES[name.split(".")[0]], SMALL, CORE)
    check_engine(name, member.path, member.outputs)
    files = member.path, member.inputs, member.outputs, CORE
    reference = get_backend(member.member.model.format).load(member.member, *files)
    pinned = member.member.model_copy(update={"engines": Engines(pin=(name,))})  # some engines skip small models
    check_outputs(build_with(name, ModelTarget(pinned, reference, *files)), [member])
    assert not load_engine(name).applies(ModelTarget(member.member, object(), *files))


@pytest.mark.parametrize("name", [name for name in ENGINES.list_names() if name.startswith("trees.cpu.")])
def test_tree_engine_conforms(name: str, tmp_path: Path) -> None:
    if name == "trees.cpu.nested":
        check_engine(name, save_nested_forest(tmp_path))
    else:
        check_engine(name, save(train("LightGBM", make_table()), tmp_path))


def save_nested_forest(folder: Path) -> Path:
    import skops.io
    from sklearn.ensemble import RandomForestRegressor, VotingRegressor

    rows = np.random.default_rng(0).normal(size=(50, 3))
    voter = VotingRegressor([("forest", RandomForestRegressor(3, random_state=0))]).fit(rows, rows.sum(axis=1))
    skops.io.dump(voter, folder / "voter.skops")
    return folder / "voter.skops"


@pytest.mark.parametrize("name", ["trees.fusion.numba", "trees.fusion.shared"])
def test_tree_fusion_engine_returns_outputs_of_all_members(name: str, tmp_path: Path) -> None:
    table = make_table(seed=9)
    inputs, rows = make_inputs(table)
    outputs = (config.TensorSpec(name="y", datatype="FP32", shape=(2,)),)
    engines = Engines(pin=("trees.cpu.numba", name))  # both skip small models
    folds = [train("LightGBM", make_table(seed=seed)) for seed in range(2)]
    paths = [save(fold, tmp_path, f"fold{index}.txt") for index, fold in enumerate(folds)]
    members = []
    models = []
    for path in paths:
        source = config.ModelSource(uri=path.as_uri(), format="LightGBM")
        members.append(config.Member(name=path.stem, model=source).model_copy(update={"engines": engines}))
        models.append(load_member(members[-1], path, inputs, outputs, CORE))

    fused = build_with(name, FusionGroup(members, models, paths, inputs, outputs, CORE))

    for actual, fold in zip(fused.predict(rows), folds, strict=True):
        np.testing.assert_allclose(actual, predict(fold, table), atol=1e-6)
    np.testing.assert_allclose(models[0].predict(rows)[0], predict(folds[0], table), atol=1e-6)
    assert not load_engine(name).applies(FusionGroup(members, [object()] * 2, paths, inputs, outputs, CORE))


def scale_outputs(predict, factor: float):
    return lambda inputs: [factor * values for values in predict(inputs)]


def build_wrong_model(target: ModelTarget):
    return SimpleNamespace(predict=scale_outputs(target.model.predict, 1.01))


def build_and_break_reference(target: ModelTarget):
    original = target.model.predict
    target.model.predict = scale_outputs(original, 2)
    return SimpleNamespace(predict=original)


def build_model_that_clears_inputs(target: ModelTarget):
    return SimpleNamespace(predict=lambda inputs: (target.model.predict(inputs), inputs[0].fill(0))[0])


@pytest.mark.parametrize(
    ("name", "build", "message"),
    [
        ("onnx.cpu.broken", build_wrong_model, "differ from the reference's"),
        ("onnx.cpu.broken", build_and_break_reference, "changes the reference model"),
        ("onnx.cpu.broken", build_model_that_clears_inputs, "modifies its inputs"),
        ("onnx.cpu.broken", lambda _: None, "returns None"),
        ("onxx.cpu.broken", lambda target: target.model, "never tried"),
        ("onnx.stream.broken", lambda target: target.model, "expected cpu or gpu"),
    ],
)
def test_conformance_check_finds_broken_engine(name: str, build, message: str, tmp_path: Path, monkeypatch) -> None:
    member = Member(tmp_path, "onnx", SMALL, CORE)
    engine = type("Broken", (Engine,), {"applies": lambda *_: True, "build": staticmethod(build)})
    monkeypatch.setattr(ENGINES, "load", {name: engine}.get)
    with pytest.raises(AssertionError, match=message):
        check_engine(name, member.path, member.outputs)


@pytest.mark.parametrize("name", engines_of("fusion"))
def test_fusion_engine_returns_outputs_of_all_members(name: str, tmp_path: Path) -> None:
    members = [Member(tmp_path, SUFFIXES[name.split(".")[0]], SMALL, CORE, seed) for seed in range(2)]
    inputs, outputs = members[0].inputs, members[0].outputs
    for member in members:
        warm_up("m", member.model, inputs, outputs, 2)
    specs, models, paths = zip(*((each.member, each.model, each.path) for each in members), strict=True)
    check_outputs(build_with(name, FusionGroup(specs, models, paths, inputs, outputs, CORE)), members)
    check_outputs(models[0], members[:1])
    assert not load_engine(name).applies(FusionGroup(specs, [object()] * 2, paths, inputs, outputs, CORE))


@pytest.mark.parametrize("name", engines_of("stream"))
def test_stream_engine_computes_overlapping_batches(name: str, gpu, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(torch_graphs, "TorchStream", partial(DeferredTorchStream, gpu))
    suffix = SUFFIXES[name.split(".")[0]]
    member = Member(tmp_path, suffix, SMALL, DEVICE if suffix == "onnx" else CORE)
    adapter = member.adapter()
    uploads, factory = DeviceInputs(CudaContext(), [member.x]), build_with(name, unwrap_engine(member.model))
    check_batches(member, adapter, create_stream_executor(adapter, uploads, padded_sizes(LARGEST), factory))


FUSE_ONNX = """
import sys
from pathlib import Path
from ensemble_runtime.config import Device, Member, TensorSpec
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.registry import ENGINES
from ensemble_runtime.models.members.fusion import fusion_candidates
from ensemble_runtime.models.members.loader import load_member
path, cpu = Path(sys.argv[1]), Device(name="cpu0", kind="CPU", type="cpu-1", memory_bytes=2**30, cores=(0,))
member = Member(name="m", model={"uri": path.as_uri(), "format": "ONNX"})
x, y = ((TensorSpec(name=name, datatype="FP32", shape=shape),) for name, shape in (("x", (1, 8, 1)), ("y", (3,))))
model = load_member(member, path, x, y, cpu)
assert "torch.cpu.torchscript" in ENGINES.list_names()
assert len(fusion_candidates(FusionGroup([member] * 2, [model] * 2, [path] * 2, x, y, cpu))) == 2
assert "torch" not in sys.modules
"""


def test_finding_engines_for_onnx_members_does_not_import_torch(tmp_path: Path) -> None:
    path = save_onnx(tmp_path / "m.onnx", np.ones((2, 1, 3, 3), "f4"), np.ones((16, 3), "f4"))
    subprocess.run([sys.executable, "-c", FUSE_ONNX, path], check=True)
