"""Architecture hashes ignore the names, numbering and metadata that exporters add."""

from __future__ import annotations

import os
import subprocess
import sys
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from onnx import compose
from skl2onnx import to_onnx
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from ensemble_runtime.config import Datatype, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.models.backends.registry import architecture_hash
from ensemble_runtime.models.engines.base import UnstackableError
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.members.fusion import SequentialModel, fusion_candidates
from ensemble_runtime.models.members.loader import load_member

ONNX = ModelFormat.ONNX

ONE_FOLD = """
import sys, torch
from torch import nn

class Net(nn.Module):
    def __init__(self, width, mean):
        super().__init__()
        self.mean = mean
        self.inner = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.ReLU(), nn.Linear(width, 4))
        self.act, self.near, self.head = nn.ReLU(), nn.Conv1d(1, 1, 3, padding=1), nn.Linear(4, 3)

    def forward(self, x):
        x = x - self.mean
        return torch.softmax(self.head(self.act(self.inner(x)) + self.near(x.unsqueeze(1)).squeeze(1)), 1)

torch.backends.cudnn.allow_tf32 = "first" in sys.argv
x, rows = torch.zeros(2, 4), torch.export.Dim("rows", min=1, max=64)
for fold in sys.argv[1:]:
    net = Net(9 if fold == "wider" else 8, mean=len(fold) / 10).eval()
    torch.jit.trace(net, x).save("traced-" + fold)
    torch.jit.script(net).save("scripted-" + fold)
    torch.jit.freeze(torch.jit.script(net)).save("frozen-" + fold)
    with open("exported-" + fold, "wb") as file:
        torch.export.save(torch.export.export(net, (x,), dynamic_shapes=({0: rows},)), file)
"""


@pytest.mark.slow
def test_hash_is_stable_across_processes_and_scripts(tmp_path: Path) -> None:
    """torch numbers classes, keeps final attributes in a set, and records source lines and cuDNN flags.

    Statistics of the training data appear as literals in the code.
    """
    for seed, folds in enumerate((["first"], ["wider", "second"])):
        script = tmp_path / f"train{seed}.py"
        script.write_text("\n" * seed + ONE_FOLD)
        command = [sys.executable, "-W", "ignore", script, *folds]
        subprocess.run(command, cwd=tmp_path, env=os.environ | {"PYTHONHASHSEED": str(seed)}, check=True)
    for method, kind in (
        ("traced", ModelFormat.TORCH_SCRIPT),
        ("scripted", ModelFormat.TORCH_SCRIPT),
        ("frozen", ModelFormat.TORCH_SCRIPT),
        ("exported", ModelFormat.TORCH_EXPORT),
    ):
        one, other, wider = (
            architecture_hash(tmp_path / f"{method}-{fold}", kind) for fold in ("first", "second", "wider")
        )
        assert one is not None
        assert one == other != wider, method


def saved(net: Any, path: Path, seed: int, classes: int = 3) -> Path:
    random = np.random.default_rng(seed)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # convergence warnings
        net.fit(random.normal(size=(80, 4)), np.arange(80) % classes)
    onnx.save(to_onnx(net, np.zeros((1, 4), "f4"), options={"zipmap": False}), path)
    return path


def renamed(path: Path, seed: int) -> Path:
    """Rename tensors as Keras does, and add source locations as torch does."""
    model = compose.add_prefix(onnx.load(path), f"model_{seed}/")
    model.graph.node[0].metadata_props.add(key="stack_trace", value=f"line {seed}")
    onnx.save(model, path)
    return path


NETS = {
    "scaled perceptron": lambda: make_pipeline(StandardScaler(), MLPClassifier((8,), max_iter=3, random_state=0)),
    "regression": lambda: make_pipeline(StandardScaler(), LogisticRegression()),
    "forest": lambda: RandomForestClassifier(5, max_depth=3, random_state=0),
}


@pytest.mark.parametrize(("name", "engines"), [("scaled perceptron", 2), ("regression", 1), ("forest", 1)])
def test_scikit_learn_folds_are_detected_and_fused(name: str, engines: int, tmp_path: Path, core: Any) -> None:
    """Their operators store learned parameters in attributes. Here, every model also has its own tensor names."""
    paths = [renamed(saved(NETS[name](), tmp_path / f"{seed}.onnx", seed), seed) for seed in range(3)]
    other = saved(NETS[name](), tmp_path / "other.onnx", 0, classes=4)
    assert len({architecture_hash(path, ONNX) for path in paths}) == 1
    assert architecture_hash(other, ONNX) not in {None, architecture_hash(paths[0], ONNX)}

    inputs = (TensorSpec(name="x", datatype=Datatype.FP32, shape=(4,)),)
    outputs = (TensorSpec(name="y", datatype=Datatype.FP32, shape=(3,)),)
    members = [
        Member(
            name=f"fold-{seed}",
            model=ModelSource(uri=path.as_uri(), format=ONNX),
            inputs={"x": f"model_{seed}/X"},
            outputs={"y": f"model_{seed}/probabilities"},
        )
        for seed, path in enumerate(paths)
    ]
    models = [load_member(member, path, inputs, outputs, core) for member, path in zip(members, paths, strict=True)]
    x = np.random.default_rng(9).normal(size=(5, 4)).astype("f4")
    expected = SequentialModel(models).predict([x])
    assert np.abs(expected[0] - expected[1]).max() > 1e-3
    found = []
    for candidate in fusion_candidates(FusionGroup(members, models, paths, inputs, outputs, core)):
        try:
            found.append(candidate.build())
        except UnstackableError:
            continue
        for answer, right in zip(found[-1].predict([x]), expected, strict=True):
            np.testing.assert_allclose(answer, right, rtol=1e-4, atol=1e-6)
    assert len(found) == engines
