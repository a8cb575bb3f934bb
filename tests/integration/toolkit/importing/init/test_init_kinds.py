"""The manifests that `init` generates give the reference library's result, and every decision is reported."""

from __future__ import annotations

import json
import warnings
import zipfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np
import onnx
import pytest
import torch
from torch import nn
from typer.testing import CliRunner

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.members.loader import load_member
from ensemblectl.cli.main import app
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.importing.describe.commands import DESCRIBE
from ensemblectl.importing.describe.models import describe
from ensemblectl.importing.init import generate as init_command
from support.library_warnings import IGNORE_LIBRARY_WARNINGS

X = np.random.default_rng(0).normal(size=(40, 4)).astype(np.float32)
GUESS = "WARNING: this is a guess"


@dataclass
class Generated:
    spec: EnsembleSpec
    stderr: str

    @property
    def kinds(self) -> dict[str, str | None]:
        return {output.name: output.kind for output in self.spec.outputs}

    def predict(self, *inputs: Any) -> dict[str, Any]:
        """Run the members and combine their outputs with the server's code."""
        spec, results = self.spec, []
        for own in spec.members:
            member, path = to_runtime_member(own, ""), Path(unquote(own.model.uri.removeprefix("file://")))
            model = load_member(
                member, path, spec.inputs, spec.outputs, default_cpu_device(), spec.combination.predictions
            )
            results.append([values.copy() for values in model.predict([np.asarray(x) for x in inputs])])
        values = [np.stack(column) for column in zip(*results, strict=True)]
        return dict(
            zip(self.kinds, combine_outputs(spec.outputs, spec.combination, [1.0] * len(results), values), strict=True)
        )


Init = Callable[..., Generated]


@pytest.fixture
def init(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Init:
    """Run `init` in `tmp_path`. The models are described in this process, which saves importing torch for each call."""

    def describe_here(command: Any, request: Any, *arguments: str) -> Any:
        if command is not DESCRIBE:
            return run_runtime_command(command, request, *arguments)
        return list(describe(request, tmp_path / ".cache"))

    def run(*arguments: str) -> Generated:
        result = CliRunner().invoke(app, ["init", *arguments, "--verbose"], catch_exceptions=False)
        assert result.exit_code == 0, result.stderr
        return Generated(load_manifest(result.stdout, folder=str(tmp_path)).ensemble.spec, result.stderr)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(init_command, "run_runtime_command", describe_here)
    torch.manual_seed(0)
    return run


class Net(nn.Module):
    """A layer followed by an arbitrary function."""

    def __init__(
        self, head: Callable[[Any], Any] = lambda z: z, width: int = 3, layer: nn.Module | None = None
    ) -> None:
        super().__init__()
        self.layer, self.head = layer or nn.Linear(4, width), head

    def forward(self, x: torch.Tensor) -> Any:
        return self.head(self.layer(x))

    def run(self, x: Any = X) -> Any:
        with torch.no_grad():
            return self(torch.as_tensor(x))


def save(file: str, net: nn.Module, outputs: Sequence[str] = ("y",), x: Any = X, **metadata: str) -> str:
    """Save a model in the format of the file's suffix."""
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    example = (torch.as_tensor(x[:2]),)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        if file.endswith(".pt"):
            torch.jit.trace(net.eval(), example).save(file)
        elif file.endswith(".pt2"):
            torch.export.save(
                torch.export.export(net.eval(), example, dynamic_shapes=({0: torch.export.Dim.AUTO},)), file
            )
        else:
            axes = {name: {0: "rows"} for name in ("x", *outputs)}
            torch.onnx.export(
                net.eval(),
                example,
                file,
                input_names=["x"],
                output_names=list(outputs),
                dynamic_axes=axes,
                dynamo=False,
            )
            model = onnx.load(file)
            onnx.helper.set_model_props(model, metadata)
            onnx.save(model, file)
    return file


def save_all(nets: Sequence[nn.Module], outputs: Sequence[str] = ("y",), x: Any = X, **metadata: str) -> list[str]:
    return [save(f"m{i}.onnx", net, outputs, x, **metadata) for i, net in enumerate(nets)]


def save_sklearn(file: str, estimator: Any, **options: Any) -> str:
    from skl2onnx import to_onnx

    Path(file).write_bytes(to_onnx(estimator, **(options or {"X": X[:1]})).SerializeToString())
    return file


def assert_mean(found: Any, parts: Sequence[Any]) -> None:
    np.testing.assert_allclose(found, np.mean([np.asarray(x) for x in parts], axis=0).reshape(found.shape), 1e-4, 1e-5)


def test_flag_beats_metadata_which_beats_operators_which_beat_samples(init: Init) -> None:
    plain = save("plain.onnx", Net(lambda z: z.exp() / z.exp().sum(1, keepdim=True)))
    sigmoid = save("sigmoid.onnx", Net(torch.sigmoid))
    declared = save("declared.onnx", Net(torch.sigmoid), objective="reg:logistic")
    for arguments, kind, evidence in (
        ([plain], "MultiClass", "sum to 1"),
        ([sigmoid], "MultiLabel", "ends in Sigmoid"),
        ([declared], "Regression", "objective is reg:logistic"),
        ([declared, "--task", "multi-label"], "MultiLabel", "evidence: --task"),
        ([declared, "--task", "regression", "--task", "y=multi_label"], "MultiLabel", "evidence: --task"),
    ):
        found = init(*arguments, "--strict")
        (line,) = (line for line in found.stderr.splitlines() if line.startswith("output 'y'"))
        assert found.kinds == {"y": kind} and kind in line and evidence in line
        assert ("--task y=" in line) == ("--task" not in arguments)


@pytest.mark.parametrize("file", ["m.pt", pytest.param("m.pt2", marks=pytest.mark.slow)])
def test_last_operator_is_read_from_torch_files(init: Init, file: str) -> None:
    found = init(save(file, Net(lambda z: (z.sigmoid().view(-1, 3), z.log_softmax(1)))), "--strict")
    assert list(found.kinds.values()) == ["MultiLabel", "MultiClass"] and "ends in LogSoftmax" in found.stderr


def test_softmax_on_logits_is_a_prominent_guess_that_strict_rejects(init: Init) -> None:
    nets = [Net(), Net()]
    files = save_all(nets)
    found = init(*files)
    assert f"{GUESS}: output 'y': MultiClass (a softmax" in found.stderr
    assert_mean(found.predict(X)["y"], [net.run().softmax(1) for net in nets])
    with pytest.raises(EnsembleError, match=r"--strict.*output 'y'.*--task y=multi-class"):
        init(*files, "--strict")
    assert GUESS not in init(*files, "--strict", "--task", "y=multi-class").stderr


@pytest.mark.parametrize("offset", [500, 20])
def test_forecast_gets_no_softmax(init: Init, offset: int) -> None:
    nets = [Net(lambda z: z + offset, 6) for _ in range(2)]
    assert_mean(init(*save_all(nets)).predict(X)["y"], [net.run() for net in nets])


@pytest.mark.parametrize(
    ("config", "activate"),
    [
        ({"problem_type": "multi_label_classification"}, torch.sigmoid),
        ({"problem_type": "regression"}, lambda z: z),
        ({}, lambda z: z.softmax(1)),
    ],
)
def test_hugging_face_problem_type_selects_the_activation(init: Init, config: dict[str, str], activate: Any) -> None:
    Path("config.json").write_text(json.dumps({"architectures": ["BertForSequenceClassification"], **config}))
    nets = [Net(), Net()]
    found = init(*save_all(nets, ["logits"]), "--strict")
    assert_mean(found.predict(X)["logits"], [activate(net.run()) for net in nets])


def test_regression_targets_are_matched_by_name(init: Init) -> None:
    nets = {"a": (Net(), "xyz"), "b": (Net(), "zxy")}
    for folder, (net, names) in nets.items():
        save(f"{folder}/model.onnx", net, ["logits"])
        config = {"problem_type": "regression", "id2label": dict(enumerate(names))}
        Path(folder, "config.json").write_text(json.dumps(config))
    assert_mean(init(*nets, "--strict").predict(X)["logits"], [nets["a"][0].run(), nets["b"][0].run()[:, [1, 2, 0]]])


def test_binary_members_may_return_a_logit_a_probability_or_two_columns(init: Init) -> None:
    logit, one, two = Net(width=1), Net(torch.sigmoid, 1), Net(lambda z: z.softmax(1), 2)
    found = init(*save_all([logit, one, two]), "--strict")
    assert found.kinds == {"y": "Binary"}
    assert_mean(found.predict(X)["y"][:, 1], [logit.run().sigmoid()[:, 0], one.run()[:, 0], two.run()[:, 1]])


def test_single_output_is_binary_only_if_named_logits(init: Init) -> None:
    net = Net(width=1)
    assert init(save("a.onnx", net, ["price"])).kinds == {"price": "Regression"}
    found = init(save("b.onnx", net, ["logits"]))
    assert found.kinds == {"logits": "Binary"} and GUESS in found.stderr
    assert_mean(found.predict(X)["logits"], [net.run().sigmoid()])


def test_outputs_are_matched_by_name_and_members_keep_their_order(init: Init) -> None:
    first = Net(lambda z: (z[:, :1] + 10, z[:, 1:2] + 5000))
    second = Net(lambda z: (z[:, 1:2] + 5000, z[:, :1] + 10, z[:, 2:]))
    found = init(save("z.onnx", first, ["price", "demand"]), save("a.onnx", second, ["demand", "price", "stock"]))
    assert [member.name for member in found.spec.members] == ["z", "a"]
    assert "left out output 'stock' of a.onnx" in found.stderr
    assert_mean(found.predict(X)["price"], [first.run()[0], second.run()[1]])


def test_each_head_has_its_own_kind(init: Init) -> None:
    nets = [Net(lambda z: (z[:, :3], 30 * z[:, 3:7], z[:, 7:]), 9) for _ in range(2)]
    found = init(*save_all(nets, ["species", "box", "tags"]), "--task", "tags=multi-label").predict(X)
    for i, (name, activate) in enumerate(
        {"species": nn.Softmax(1), "box": nn.Identity(), "tags": nn.Sigmoid()}.items()
    ):
        assert_mean(found[name], [activate(net.run()[i]) for net in nets])


def test_unnamed_heads_are_kept_unless_skipped(init: Init) -> None:
    net = Net(lambda z: (z[:, :1], z[:, 1:2], z[:, 2:] + 7))
    assert list(init(save("m.pt", net)).kinds) == ["output", "output_1", "output_2"]
    assert_mean(init("m.pt", "--task", "output_1=skip").predict(X)["output_2"], [net.run()[2]])


@pytest.mark.parametrize(
    ("names", "options", "encode"),
    [
        (["mean", "variance"], [], lambda x: x),
        (["mu", "sigma"], [], torch.sqrt),
        (["price", "priceLogVar"], [], torch.log),
        (["a", "b"], ["--task", "mean-variance:std"], torch.sqrt),
    ],
)
def test_deep_ensemble_returns_the_mixture(init: Init, names: list[str], options: list[str], encode: Any) -> None:
    nets = [Net(lambda z: (z[:, :1], z[:, 1:].sigmoid()), 2) for _ in range(3)]
    files = save_all([Net(lambda z: (z[0], encode(z[1])), layer=net) for net in nets], names)
    means, variances = (torch.cat(part, 1) for part in zip(*(net.run() for net in nets), strict=True))
    normal = torch.distributions.Normal(means, variances.sqrt())
    mixture = torch.distributions.MixtureSameFamily(torch.distributions.Categorical(torch.ones_like(means)), normal)
    found = init(*files, *options, "--strict").predict(X)
    assert_mean(found[names[0]], [mixture.mean])
    assert_mean(found[names[1]], [encode(mixture.variance)])


def test_quantiles_and_embeddings(init: Init) -> None:
    nets = [Net(), Net()]
    found = init(*save_all(nets), "--task", "quantiles:0.05,0.5,0.95", "--strict")
    assert found.spec.outputs[0].quantiles == (0.05, 0.5, 0.95) and (np.diff(found.predict(X)["y"]) >= 0).all()
    assert "0.1,0.5,0.9" in init("m0.onnx", "--task", "quantiles").stderr.partition(GUESS)[2]
    nets = [Net(nn.functional.normalize), Net(nn.functional.normalize)]
    found = init(*save_all(nets), "--strict")
    assert_mean(found.predict(X)["y"], [nn.functional.normalize(nets[0].run() + nets[1].run())])


def test_embeddings_of_different_widths_are_concatenated(init: Init) -> None:
    nets = [Net(nn.functional.normalize, width) for width in (3, 5)]
    found = init(*save_all(nets), "--rule", "Concatenate", "--strict")
    assert found.spec.outputs[0].shape == (5,) and found.spec.combination.rule == "Concatenate"


def test_hard_vote_of_masks_is_the_majority_per_voxel(init: Init) -> None:
    x = torch.randn(2, 1, 3, 3, 3)
    nets = [Net(lambda z: (9 * z).softmax(1), layer=nn.Conv3d(1, 3, 3, padding=1)) for _ in range(3)]
    found = init(
        *save_all(nets, x=x), "--rule", "HardVote", "--task", "mask=label", "--task", "entropy=uncertainty", "--strict"
    )
    assert found.kinds == {"y": "Segmentation", "mask": "Label", "entropy": "Uncertainty"}
    masks = torch.stack([net.run(x)[0].argmax(0, keepdim=True) for net in nets])
    expected = masks.mode(0).values[0].numpy()
    has_majority = ((masks.numpy() == expected).sum(0) >= 2)[0]
    assert has_majority.mean() > 0.5 and (found.predict(x)["mask"][0] == expected)[has_majority].all()


@pytest.mark.parametrize(
    ("head", "options", "kind", "activate"),
    [
        (lambda z: z, [], "Regression", lambda z: z),
        (lambda z: z, ["--rule", "SoftVote"], "Segmentation", lambda z: z.softmax(1)),
        (lambda z: z.permute(0, 2, 3, 1), ["--task", "segmentation:axis=2"], "Segmentation", lambda z: z.softmax(3)),
        (lambda z: z[:, 0], ["--task", "segmentation"], "Segmentation", torch.sigmoid),
        (torch.sigmoid, [], "MultiLabel", lambda z: z),
        (lambda z: z.argmax(1), [], "Segmentation", lambda z: z),
    ],
)
def test_mask_layouts(init: Init, head: Any, options: list[str], kind: str, activate: Any) -> None:
    x, net = torch.randn(2, 1, 5, 6), Net(head, layer=nn.Conv2d(1, 3, 1))
    found = init(save("m.onnx", net, x=x), *options)
    assert found.kinds == {"y": kind}
    assert_mean(found.predict(x)["y"], [activate(net.run(x))])


def detector(layout: str, boxes: Any) -> tuple[Net, list[str]]:
    """Return a model that reports rows of x1, y1, x2, y2, score and class for any image, and its output names."""
    boxes = torch.cat([torch.tensor(boxes), torch.zeros(10, 6)])
    centred = torch.cat([(boxes[:, :2] + boxes[:, 2:4]) / 2, boxes[:, 2:4] - boxes[:, :2]], 1)
    scores = nn.functional.one_hot(boxes[:, 5].long(), 3) * boxes[:, 4:5]
    outputs = {
        "Boxes": {"output0": boxes},
        "YOLOv5": {"output0": torch.cat([centred, torch.ones(12, 1), scores], 1)},
        "YOLOv8": {"output0": torch.cat([centred, scores], 1).T},
        "DETR": {"logits": torch.cat([scores, 1 - boxes[:, 4:5]], 1).clamp(1e-9).log() + 1, "pred_boxes": centred / 64},
        "Torchvision": {"boxes": boxes[:, :4], "labels": boxes[:, 5], "scores": boxes[:, 4]},
    }[layout]

    def head(x: torch.Tensor) -> Any:
        return tuple(values + 0 * x.mean((1, 2, 3)).reshape(-1, *[1] * values.ndim) for values in outputs.values())

    return Net(head, layer=nn.Identity()), list(outputs)


@pytest.mark.parametrize("layout", ["Boxes", "YOLOv5", "YOLOv8", "DETR", "Torchvision"])
def test_detectors_are_recognized_and_fused_like_ensemble_boxes(init: Init, layout: str) -> None:
    from ensemble_boxes import weighted_boxes_fusion

    seen = [[[4.0, 4, 24, 20, 0.9, 1], [30, 34, 60, 62, 0.7, 2]], [[32.0, 34, 62, 60, 0.8, 2], [5, 3, 25, 21, 0.75, 1]]]
    x, each = torch.rand(2, 3, 64, 64), np.array(seen)
    found = init(save("a.onnx", *detector("Boxes", seen[0]), x), save("b.onnx", *detector(layout, seen[1]), x))
    boxes, scores, classes = weighted_boxes_fusion(each[..., :4] / 64, each[..., 4], each[..., 5])
    (fused,) = found.predict(x).values()
    np.testing.assert_allclose(fused[0, :2], np.column_stack([64 * boxes, scores, classes]), atol=1e-3)
    assert not fused[0, 2:].any()


def save_with_task(file: str, task: str) -> str:
    """Save a raw YOLO head with its task where Ultralytics stores it in this format."""
    net, outputs = detector("YOLOv8", [[4.0, 4, 24, 20, 0.9, 1], [30, 34, 60, 62, 0.7, 2]])
    save(file, net, outputs, torch.rand(2, 3, 64, 64), task=task)
    if file.endswith(".pt"):
        with zipfile.ZipFile(file, "a") as archive:
            archive.writestr(f"{Path(file).stem}/extra/config.txt", json.dumps({"task": task, "stride": 32}))
    return file


@pytest.mark.parametrize(
    ("file", "task", "content"),
    [
        ("m.onnx", "obb", "rotated boxes"),
        ("m.onnx", "pose", "poses"),
        ("m.onnx", "segment", "instance masks"),
        ("m.pt", "obb", "rotated boxes"),
    ],
)
def test_unsupported_ultralytics_task_is_rejected_by_name(init: Init, file: str, task: str, content: str) -> None:
    supported = save_with_task("detect.onnx", "detect")
    assert init(supported).kinds == {"output0": "Detection"}
    with pytest.raises(EnsembleError, match=rf"^{file}: returns {content} \(task is {task} .*--task regression"):
        init(supported, save_with_task(file, task))
    stated = init(file, "--task", "regression")
    assert list(stated.kinds.values()) == ["Regression"]
    assert content in stated.stderr


def test_boxes_in_an_unknown_layout_are_not_averaged(init: Init) -> None:
    file = save("m.onnx", Net(lambda z: z.view(-1, 3, 7), 21), ["boxes"])
    with pytest.raises(EnsembleError, match=r"detection layout.*--task regression"):
        init(file)
    assert init(file, "--task", "regression").kinds == {"boxes": "Regression"}


@pytest.mark.parametrize("classes", [[3, 5, 7], ["ant", "bee", "cat"], ["no", "yes"]])
def test_label_matches_scikit_learns_soft_vote(init: Init, classes: list[Any]) -> None:
    from sklearn import ensemble, linear_model, naive_bayes, tree

    members = {
        "linear": linear_model.LogisticRegression(),
        "bayes": naive_bayes.GaussianNB(),
        "tree": tree.DecisionTreeClassifier(random_state=0),
    }
    y = np.resize(classes, len(X))
    vote = ensemble.VotingClassifier(list(members.items()), voting="soft").fit(X, y)
    files = [save_sklearn(f"{name}.onnx", model.fit(X, y)) for name, model in members.items()]
    labels = init(*files, "--strict").predict(X)["output_label"]
    assert labels.astype(str).tolist() == vote.predict(X).astype(str).tolist()


def test_partly_overlapping_classes_need_a_mapping(init: Init) -> None:
    from sklearn.linear_model import LogisticRegression

    y = X[:, :3].argmax(1) + 1
    models = [LogisticRegression().fit(X, y - 1), LogisticRegression(C=9).fit(X, y)]
    files = [save_sklearn(f"{name}.onnx", model) for name, model in zip(("xgb", "lgb"), models, strict=True)]
    with pytest.raises(EnsembleError, match=r"1, 2, 3.*0, 1, 2.*--classes"):
        init(*files)
    expected = np.mean([model.predict_proba(X) for model in models], axis=0).argmax(1) + 1
    for option in ("xgb=1,2,3", "1,2,3"):
        assert init(*files, "--classes", option, "--strict").predict(X)["output_label"].tolist() == expected.tolist()
    assert init(*files, "--classes", "0,1,2,3").spec.outputs[0].shape == (4,)


def test_columns_come_from_metadata_and_members_may_use_subsets(init: Init) -> None:
    full, part = Net(width=1), Net(layer=nn.Linear(2, 1))
    files = (
        save("a.onnx", part, x=X[:, :2], feature_names="age,fare_paid"),
        save("b.onnx", full, feature_names='["fare paid", "sex", "deck", "age"]'),
    )
    found = init(*files)
    assert found.spec.inputs[0].columns == ("fare_paid", "sex", "deck", "age")
    assert_mean(found.predict(X)["y"], [part.run(X[:, [3, 0]]), full.run()])


def test_columns_come_from_a_sample_table_or_options(init: Init) -> None:
    full, part = (
        save("full.onnx", Net(torch.sigmoid)),
        save("part.onnx", Net(torch.sigmoid, layer=nn.Linear(2, 3)), x=X[:, :2]),
    )
    assert "by position" in init(full).stderr
    Path("rows.csv").write_text("id,a,b,c,d,price\n1,2,3,4,5,6\n")
    with pytest.raises(EnsembleError, match=r"takes 4 columns, but --data has 6.*--columns"):
        init(full, "--data", "rows.csv")
    found = init(full, part, "--data", "rows.csv", "--labels", "price", "--columns", "part=d,b")
    assert (found.spec.inputs[0].columns, found.spec.members[1].columns) == (tuple("abcd"), ("d", "b"))
    assert f"{GUESS}: --data: these columns are not features: id" in found.stderr
    with pytest.raises(EnsembleError, match="missing columns: e;"):
        init(full, "--data", "rows.csv", "--columns", "a,b,c,e")


def test_pipelines_with_an_input_per_column_may_use_different_columns(init: Init) -> None:
    from skl2onnx.common.data_types import FloatTensorType
    from sklearn import compose, linear_model, pipeline, preprocessing

    files, parts = [], []
    for name, used in (("one", [0, 1]), ("two", [2, 0])):
        steps = compose.make_column_transformer((preprocessing.StandardScaler(), [0, 1])), linear_model.Ridge()
        model = pipeline.make_pipeline(*steps).fit(X[:, used], X.sum(1))
        files.append(
            save_sklearn(f"{name}.onnx", model, initial_types=[("abc"[i], FloatTensorType([None, 1])) for i in used])
        )
        parts.append(model.predict(X[:, used]))
    found = init(*files, "--strict")
    assert [x.name for x in found.spec.inputs] == ["a", "b", "c"]
    assert_mean(found.predict(*(X[:, [i]] for i in range(3)))["variable"], parts)


def test_float64_model_keeps_its_precision(init: Init) -> None:
    x, net = X.astype(np.float64), Net(lambda z: z - 210_000.123456, 1).double()
    found = init(save("m.pt", net, x=x))
    np.testing.assert_allclose(found.predict(x)["output"], net.run(x), rtol=0, atol=1e-8)


class Potential(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 1)

    def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
        x = x.detach().requires_grad_(True)
        energy = self.layer(x).tanh()
        slope = torch.autograd.grad([energy.sum()], [x])[0]
        assert slope is not None
        return {"energy": energy.detach(), "forces": -slope}


@IGNORE_LIBRARY_WARNINGS
def test_forces_from_gradients_are_averaged_as_plain_values(init: Init) -> None:
    nets = [Potential(), Potential()]
    for i, net in enumerate(nets):
        torch.jit.script(net.eval()).save(f"m{i}.pt")
    found = init("m0.pt", "m1.pt", "--shape", "x=4").predict(X)
    for name in ("energy", "forces"):
        assert_mean(found[name], [net(torch.from_numpy(X))[name] for net in nets])


def test_every_skipped_file_is_named(init: Init) -> None:
    for version in (2, 10):
        save(f"blend/net/{version}/model.onnx", Net(torch.sigmoid))
    with pytest.raises(EnsembleError, match="versions of one model"):
        init("blend", "--strict")
    for name in ("xgb.json", "lgb.txt", "broken.onnx"):
        Path("blend", name).write_text("{}")
    Path("blend/net/config.pbtxt").write_text('backend: "onnxruntime"')
    found = init("blend", "--strict")
    assert [member.model.uri.split("/")[-2] for member in found.spec.members] == ["10"]
    skipped = " ".join(line for line in found.stderr.splitlines() if line.startswith("skipped"))
    assert all(f"blend/{name}" in skipped for name in ("xgb.json", "lgb.txt", "broken.onnx", "net/2"))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--task", "ranking"], "--task: got 'ranking'"),
        (["--task", "binary:0.5"], "--task: got 'binary:0.5'"),
        (["--task", "z=regression"], "--task: got output 'z', expected one of y"),
        (["--task", "label"], "OUTPUT=label"),
        (["--task", "binary"], "MultiLabel"),
        (["--task", "multi-class:axis=3"], "axis=3"),
        (["--task", "detection"], "detection layout"),
        (["--task", "y=variance"], "mean"),
        (["--task", "y=skip"], "expected floats"),
        (["--task", "regression", "--task", "m=label"], "class scores"),
        (["--classes", "a,b"], "got 2 names, expected 3"),
        (["--classes", "other=a,b,c"], "got member 'other'"),
        (["--columns", "a,b"], "got 2 names, expected 4"),
        (["sigmoid.onnx"], r"sigmoid.onnx returns MultiLabel.*--task y="),
    ],
)
def test_contradictions_name_the_option(init: Init, options: list[str], message: str) -> None:
    save("sigmoid.onnx", Net(torch.sigmoid))
    with pytest.raises(EnsembleError, match=message):
        init(save("m.onnx", Net(lambda z: z.softmax(1))), *options)
