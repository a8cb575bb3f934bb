"""Each kind of output, served by real processes, equals the result of its reference library."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import tritonclient.http
from torch.distributions import Categorical, MixtureSameFamily, Normal
from tritonclient.utils import np_to_triton_dtype

from support.detections import assert_same_boxes, fuse_with_reference, make_detections
from support.library_warnings import IGNORE_LIBRARY_WARNINGS

pytestmark = IGNORE_LIBRARY_WARNINGS
WEIGHTS = (1.0, 2.0, 5.0)
SHARES = np.array(WEIGHTS) / sum(WEIGHTS)


def tensor(name: str, *shape: int, datatype: str = "FP32", **fields: Any) -> dict[str, Any]:
    return {"name": name, "datatype": datatype, "shape": shape, **fields}


def member(path: Path, **fields: Any) -> dict[str, Any]:
    model = {"uri": path.as_uri(), "format": "ONNX" if path.suffix == ".onnx" else "TorchScript"}
    return {"name": path.stem, "model": model, **fields}


def make_config(members: Sequence[Any], inputs: Sequence[Any], outputs: Sequence[Any], **fields: Any) -> dict[str, Any]:
    cores = [min(os.sched_getaffinity(0))]
    return {
        "name": "ensemble",
        "members": members,
        "inputs": inputs,
        "outputs": outputs,
        "devices": [{"name": "cpu", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1 << 30, "cores": cores}],
        "cells": [{"device": "cpu", "member": each["name"], "batchSize": 8} for each in members],
        "serving": {"queueRows": 256},
        "listen": {"port": 0},
        **fields,
    }


def infer(server: Any, inputs: dict[str, Any], **parameters: Any) -> dict[str, Any]:
    tensors = []
    for name, values in inputs.items():
        tensors.append(tritonclient.http.InferInput(name, list(values.shape), np_to_triton_dtype(values.dtype)))
        tensors[-1].set_data_from_numpy(values)
    with server.client() as client:
        result = client.infer("ensemble", tensors, parameters=parameters)
    return {output["name"]: result.as_numpy(output["name"]) for output in result.get_response()["outputs"]}


def export(model: Any, example: Any, path: Path, outputs: Sequence[str], inputs: Sequence[str] = ("x",), axes=None):
    dynamic = {name: axes or {0: "rows"} for name in (*inputs, *outputs)}
    names = {"input_names": list(inputs), "output_names": list(outputs)}
    torch.onnx.export(model.eval(), example, path, **names, dynamic_axes=dynamic, dynamo=False)
    return path


HEADS = {"species": 3, "tags": 4, "load": 6, "mean": 1, "logvar": 1, "bands": 3, "vector": 5, "joined": 5, "q": 1}
HEAD_OUTPUTS = [
    tensor("name", datatype="BYTES", kind="Label", of="species"),
    tensor("species", 3, kind="MultiClass", predictions="Logits", classes=["ant", "bee", "cat"]),
    tensor("tags", 4, kind="MultiLabel", predictions="Logits"),
    tensor("flags", 4, datatype="INT8", kind="Label", of="tags", threshold=0.3),
    tensor("load", 6, kind="Regression"),
    tensor("mean", 1, kind="Regression"),
    tensor("logvar", 1, kind="Variance", of="mean", spread="LogVariance"),
    tensor("bands", 3, kind="Quantiles", quantiles=[0.1, 0.5, 0.9]),
    tensor("vector", 5, kind="Embedding"),
    tensor("joined", 5, kind="Embedding", rule="Concatenate"),
    tensor("q", 1, kind="Regression", rule="Minimum"),
]
ROWS = torch.randn(20, 4, generator=torch.manual_seed(0)) * 3


class Heads(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.heads = torch.nn.ModuleList(torch.nn.Linear(4, width) for width in HEADS.values())

    def forward(self, x):
        return tuple(head(x) for head in self.heads)


@pytest.fixture(scope="module")
def heads(tmp_path_factory: pytest.TempPathFactory) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Three members with one head of each kind, and their stacked outputs for `ROWS`."""
    torch.manual_seed(1)
    folder, nets = tmp_path_factory.mktemp("heads"), [Heads() for _ in WEIGHTS]
    paths = [export(net, ROWS, folder / f"m{i}.onnx", list(HEADS)) for i, net in enumerate(nets)]
    outputs = zip(HEADS, zip(*(net(ROWS) for net in nets), strict=True), strict=True)
    members = [member(path, weight=weight) for path, weight in zip(paths, WEIGHTS, strict=True)]
    return members, {name: torch.stack(values).detach() for name, values in outputs}


def check_heads(found: dict[str, Any], own: dict[str, Any], shares: Any) -> None:
    def mean(values: Any) -> Any:
        return np.tensordot(shares, values.numpy(), axes=1)

    weights = Categorical(torch.tensor(shares).expand(len(ROWS), -1))
    mixture = MixtureSameFamily(weights, Normal(own["mean"][..., 0].T, (own["logvar"][..., 0].T / 2).exp()))
    normalize = torch.nn.functional.normalize
    expected = {
        "species": mean(own["species"].softmax(-1)),
        "tags": mean(own["tags"].sigmoid()),
        "load": mean(own["load"]),
        "mean": mixture.mean[:, None],
        "logvar": mixture.variance.log()[:, None],
        "bands": np.sort(mean(own["bands"])),
        "vector": normalize(torch.tensor(mean(normalize(own["vector"], dim=-1)))),
        "q": own["q"].min(0).values,
    }
    for name, values in expected.items():
        np.testing.assert_allclose(found[name], values, atol=1e-4, err_msg=name)
    assert found["name"].tolist() == [(b"ant", b"bee", b"cat")[i] for i in expected["species"].argmax(1)]
    np.testing.assert_array_equal(found["flags"], expected["tags"] > 0.3)
    if "joined" in found:
        units = normalize(own["joined"], dim=-1)
        np.testing.assert_allclose(found["joined"] @ found["joined"].T, mean(units @ units.mT), atol=1e-5)


@pytest.mark.parametrize("folds", [[], [["m0", "m1", "m2"]]], ids=["separate", "fused"])
def test_each_head_is_combined_by_its_kind(serve, heads, folds) -> None:
    members, own = heads
    config = make_config(members, [tensor("x", 4)], HEAD_OUTPUTS, combination={"rule": "WeightedMean"}, folds=folds)
    server = serve(config)
    check_heads(infer(server, {"x": ROWS.numpy()}), own, SHARES)
    found = infer(server, {"x": np.array([[np.nan, 1, 2, 3]], "f4")}, return_members=True)
    assert found["name"].tolist() == found["name@m0"].tolist() == [b""] and (found["flags"] == -1).all()


def test_ensemble_rule_pads_narrower_embeddings(serve, tmp_path: Path) -> None:
    nets = [torch.nn.Linear(4, width) for width in (3, 5)]
    members = [member(export(net, ROWS, tmp_path / f"m{i}.onnx", ["y"])) for i, net in enumerate(nets)]
    outputs = [tensor("y", 5, kind="Embedding")]
    config = make_config(members, [tensor("x", 4)], outputs, combination={"rule": "Concatenate"})
    joined = infer(serve(config), {"x": ROWS.numpy()})["y"]
    narrow, wide = (torch.nn.functional.normalize(net(ROWS)).detach().numpy() for net in nets)
    expected = np.hstack((narrow, np.zeros((len(ROWS), 2)), wide)) / np.sqrt(2)
    np.testing.assert_allclose(joined, expected, atol=1e-5)


@pytest.mark.extended
def test_quorum_combines_the_members_that_arrived(serve, heads) -> None:
    members, own = heads
    outputs = [output for output in HEAD_OUTPUTS if output["name"] != "joined"]
    config = make_config(members, [tensor("x", 4)], outputs, combination={"rule": "WeightedMean"})
    config["devices"].append({"name": "slow", "kind": "Simulated", "type": "s", "memoryBytes": 1})
    config["devices"][1]["seconds"] = {"m1": {"1": 30.0}}
    config["cells"][1]["device"] = "slow"
    config["serving"]["quorum"] = {"minMembers": 2, "deadlineMs": 100}
    found = infer(serve(config), {"x": ROWS.numpy()})
    check_heads(found, {name: values[[0, 2]] for name, values in own.items()}, np.array([1, 5]) / 6)


@pytest.mark.extended
def test_members_on_a_shard_are_combined_by_kind(serve, heads, tmp_path: Path) -> None:
    members, own = heads
    (token := tmp_path / "token").write_text("a-token-that-the-shards-share")
    shard = {"tokenFile": str(token), "predictions": "Probabilities"}
    address = serve(make_config(members[1:], [tensor("x", 4)], HEAD_OUTPUTS, shard=shard)).address()
    head = make_config(members, [tensor("x", 4)], HEAD_OUTPUTS, combination={"rule": "WeightedMean"})
    head["remotes"] = [{"name": "far", "url": f"http://{address}", "tokenFile": str(token)}]
    head["cells"][1]["device"] = head["cells"][2]["device"] = "far"
    check_heads(infer(serve(head), {"x": ROWS.numpy()}), own, SHARES)


@pytest.mark.extended
def test_cascade_uses_the_logits_that_the_output_declares(serve, heads) -> None:
    members, own = heads
    combination = {"rule": "WeightedMean", "cascade": {"sameAnswer": "Always", "stages": [["m2"]]}}
    found = infer(
        serve(make_config(members, [tensor("x", 4)], HEAD_OUTPUTS[1:2], combination=combination)), {"x": ROWS.numpy()}
    )
    np.testing.assert_array_equal(
        found["species"].argmax(1), np.tensordot(SHARES, own["species"].softmax(-1), 1).argmax(1)
    )
    np.testing.assert_allclose(found["species"].sum(1), 1, atol=1e-5)


def to_onnx(model: Any, path: Path) -> Path:
    import skl2onnx

    path.write_bytes(skl2onnx.to_onnx(model, np.zeros((1, model.n_features_in_), "f4")).SerializeToString())
    return path


@pytest.fixture(scope="module")
def table() -> tuple[Any, Any]:
    from sklearn.datasets import make_classification

    x, y = make_classification(200, 4, flip_y=0.2, random_state=0)
    return x.astype("f4"), np.array([3, 7])[y]


def test_mixed_binary_members_on_different_columns_equal_soft_voting(serve, table, tmp_path: Path) -> None:
    from sklearn.compose import make_column_transformer
    from sklearn.ensemble import VotingClassifier
    from sklearn.linear_model import LogisticRegression
    from sklearn.naive_bayes import GaussianNB
    from sklearn.pipeline import make_pipeline

    (x, y), names, subsets = table, np.array(["age", "fare paid", "rooms", "area"]), ([0, 1, 2, 3], [3, 0], [1])
    models = GaussianNB(), LogisticRegression(), LogisticRegression()
    pipelines = [
        make_pipeline(make_column_transformer(("passthrough", s)), m) for s, m in zip(subsets, models, strict=True)
    ]
    vote = VotingClassifier([(str(i), pipeline) for i, pipeline in enumerate(pipelines)], voting="soft").fit(x, y)
    bayes, *linear = (pipeline[-1] for pipeline in vote.estimators_)
    layers = [torch.nn.Linear(model.n_features_in_, 1) for model in linear]
    for layer, model in zip(layers, linear, strict=True):
        layer.load_state_dict({"weight": torch.tensor(model.coef_), "bias": torch.tensor(model.intercept_)})
    squashed = torch.nn.Sequential(layers[1], torch.nn.Sigmoid(), torch.nn.Flatten(0))
    members = [
        member(to_onnx(bayes, tmp_path / "two.onnx"), outputs={"p": "output_probability"}),
        member(export(layers[0], torch.zeros(2, 2), tmp_path / "logit.onnx", ["p"]), predictions="Logits"),
        member(export(squashed, torch.zeros(2, 1), tmp_path / "one.onnx", ["p"])),
    ]
    members = [each | {"columns": names[subset].tolist()} for each, subset in zip(members, subsets, strict=True)]
    outputs = [
        tensor("p", 2, kind="Binary", classes=["3", "7"]),
        tensor("label", datatype="INT64", kind="Label", of="p"),
        tensor("voted", datatype="INT64", kind="Label", of="p", rule="HardVote"),
    ]
    found = infer(serve(make_config(members, [tensor("x", 4, columns=names.tolist())], outputs)), {"x": x})
    np.testing.assert_allclose(found["p"], vote.predict_proba(x), atol=1e-5)
    np.testing.assert_array_equal(found["label"], vote.predict(x))
    np.testing.assert_array_equal(found["voted"], vote.set_params(voting="hard").predict(x))
    assert (found["voted"] != found["label"]).any()


@pytest.mark.extended
def test_binary_stacking_equals_scikit_learn(serve, table, tmp_path: Path) -> None:
    from sklearn.ensemble import StackingClassifier
    from sklearn.linear_model import LogisticRegression
    from sklearn.naive_bayes import GaussianNB

    x, y = table
    stack = StackingClassifier([("bayes", GaussianNB()), ("linear", LogisticRegression())]).fit(x, y)
    members = [member(to_onnx(model, tmp_path / f"{name}.onnx")) for name, model in stack.named_estimators_.items()]
    final = member(to_onnx(stack.final_estimator_, tmp_path / "final.onnx"))["model"]
    outputs = [
        tensor("output_label", datatype="INT64", kind="Label", of="output_probability"),
        tensor("output_probability", 2, kind="Binary", classes=["3", "7"]),
    ]
    config = make_config(members, [tensor("X", 4)], outputs, combination={"rule": "Stacking", "model": final})
    found = infer(serve(config), {"X": x})
    np.testing.assert_allclose(found["output_probability"], stack.predict_proba(x), atol=1e-5)
    np.testing.assert_array_equal(found["output_label"], stack.predict(x))


class ArgMax(torch.nn.Module):
    def __init__(self, net: Any) -> None:
        super().__init__()
        self.net = net

    def forward(self, x):
        logits = self.net(x)
        return logits, logits + 0, logits.argmax(1)


@pytest.mark.extended
def test_segmentation_of_any_size_equals_monai(serve, tmp_path: Path) -> None:
    from monai.networks.nets import UNet
    from monai.transforms import MeanEnsemble, VoteEnsemble

    x = torch.randn(2, 1, 8, 12, 4, generator=torch.manual_seed(0))
    nets = [ArgMax(UNet(3, 1, 3, (4, 8), (2,), norm="batch")).eval() for _ in range(3)]
    axes = {0: "rows", 2: "d", 3: "h", 4: "w"}
    paths = [tmp_path / f"fold{i}.onnx" for i in range(3)]
    for net, path in zip(nets, paths, strict=True):
        torch.onnx.export(
            net,
            x,
            path,
            input_names=["x"],
            output_names=["soft", "hard", "masks"],
            dynamic_axes={"x": axes},
            dynamo=False,
        )
    volume = {"maxLength": 16}
    outputs = [
        tensor("soft", 3, -1, -1, -1, kind="Segmentation", predictions="Logits", **volume),
        tensor("hard", 3, -1, -1, -1, kind="Segmentation", predictions="Logits", rule="HardVote", **volume),
        tensor("masks", -1, -1, -1, datatype="INT64", kind="Segmentation", **volume),
        tensor("mask", 1, -1, -1, -1, datatype="UINT8", kind="Label", of="soft", **volume),
        tensor("entropy", -1, -1, -1, kind="Uncertainty", of="soft", **volume),
        tensor("split", -1, -1, -1, kind="Uncertainty", of="masks", **volume),
    ]
    server = serve(make_config([member(path) for path in paths], [tensor("x", 1, -1, -1, -1, **volume)], outputs))
    found = infer(server, {"x": x.numpy()})
    for row, logits in enumerate(torch.stack([net(x)[0] for net in nets], dim=1).detach()):
        mean = torch.as_tensor(np.asarray(MeanEnsemble()(logits.softmax(1))))
        vote = np.asarray(VoteEnsemble(num_classes=3)(logits.argmax(1, keepdim=True).float()))[0]
        np.testing.assert_allclose(found["soft"][row], mean, atol=1e-5)
        np.testing.assert_array_equal(found["mask"][row, 0], found["soft"][row].argmax(0))
        np.testing.assert_allclose(found["entropy"][row], Categorical(mean.movedim(0, -1)).entropy(), atol=1e-5)
        np.testing.assert_array_equal(found["hard"][row].argmax(0), vote)
        np.testing.assert_array_equal(found["masks"][row], vote)
        votes = Categorical(torch.tensor(found["hard"][row]).movedim(0, -1))
        np.testing.assert_allclose(found["split"][row], votes.entropy(), atol=1e-5)


@pytest.mark.extended
def test_vote_along_the_wrong_axis_is_rejected(serve, tmp_path: Path) -> None:
    path = export(torch.nn.Softmax(1), torch.zeros(2, 3, 4, 4), tmp_path / "fold.onnx", ["p"])
    config = make_config(
        [member(path)], [tensor("x", 3, 4, 4)], [tensor("p", 3, 4, 4)], combination={"rule": "HardVote"}
    )
    server = serve(config)
    assert server.process.wait(60) and "`axis: 0`" in server.log.read_text()


class Constant(torch.nn.Module):
    """A detector that returns the same tensors for every image."""

    def __init__(self, *tensors: Any) -> None:
        super().__init__()
        self.tensors = [torch.tensor(np.asarray(values, "f4")) for values in tensors]

    def forward(self, x):
        return tuple(values + 0 * x[:, :1, None] for values in self.tensors)


class Filtering(Constant):
    """A detector in torchvision's layout: no batch axis, and only the boxes whose score is above the input."""

    def forward(self, x):
        boxes = self.tensors[0][self.tensors[0][:, 4] > x[0, 0]]
        return boxes[:, :4], boxes[:, 5].long(), boxes[:, 4]


def test_detectors_of_every_layout_equal_weighted_boxes_fusion(serve, tmp_path: Path) -> None:
    seen = make_detections(0, members=6, objects=5, classes=3)
    centred = np.concatenate(((seen[..., :2] + seen[..., 2:4]) / 2, seen[..., 2:4] - seen[..., :2]), axis=-1)
    scores = np.eye(3)[seen[..., 5].astype(int)] * seen[..., 4:5]
    raw = np.hstack((centred[1], scores[1]))
    odds = np.maximum(scores, 1e-9)
    detectors = {
        "Boxes": (Constant(np.vstack((seen[0], np.zeros((4, 6))))), ["output0"]),
        "YOLOv8": (Constant(np.vstack((raw, raw * [1, 1, 1.02, 1, 0.9, 0.9, 0.9])).T), ["output0"]),
        "YOLOv5": (Constant(np.hstack((centred[2], seen[2, :, 4:5], scores[2] > 0))), ["output0"]),
        "DETR": (
            Constant(np.log(np.hstack((odds[3], 1 - seen[3, :, 4:5]))), centred[3] / 640),
            ["logits", "pred_boxes"],
        ),
        "DeformableDETR": (Constant(np.log(odds[4] / (1 - odds[4])), centred[4] / 640), ["logits", "pred_boxes"]),
        "Torchvision": (Filtering(seen[5]), ["boxes", "labels", "scores"]),
    }
    members, weights = [], [1, 2, 1, 3, 1, 2]
    for (layout, (model, names)), weight in zip(detectors.items(), weights, strict=True):
        settings = {"layout": layout, "scoreThreshold": 0.01} | ({"imageSize": [640, 640]} if "DETR" in layout else {})
        path = export(model, torch.zeros(2, 1), tmp_path / f"{layout.lower()}.onnx", names)
        members.append(member(path, weight=weight, detection=settings))
    config = make_config(members, [tensor("x", 1)], [tensor("detections", 20, 6, kind="Detection")])
    limits = np.array([[0.0], [0.5], [1.0]], "f4")
    for found, limit in zip(infer(serve(config), {"x": limits})["detections"], limits, strict=True):
        assert_same_boxes(found, fuse_with_reference([*seen[:5], seen[5][seen[5, :, 4] > limit]], weights))


@pytest.mark.extended
def test_multi_label_text_classifier_equals_transformers_pipeline(serve, tmp_path: Path) -> None:
    import transformers

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "rude", "kind", "reply"]
    tokenizer = transformers.BertTokenizer(vocab={word: i for i, word in enumerate(words)})
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    settings = transformers.BertConfig(
        vocab_size=9, num_labels=3, initializer_range=0.5, problem_type="multi_label_classification", **sizes
    )
    texts = ["a rude reply", "a kind reply"]
    tokens, members, expected = tokenizer(texts, return_tensors="pt")["input_ids"], [], []
    for seed in range(2):
        torch.manual_seed(seed)
        model = transformers.BertForSequenceClassification(settings).eval()
        rows = transformers.pipeline("text-classification", model=model, tokenizer=tokenizer, top_k=None)(texts)
        expected.append([[x["score"] for x in sorted(row, key=lambda x: x["label"])] for row in rows])
        members.append(member(export(model, tokens, tmp_path / f"fold{seed}.onnx", ["logits"], ["input_ids"])))
    outputs = [tensor("logits", 3, kind="MultiLabel", predictions="Logits")]
    server = serve(make_config(members, [tensor("input_ids", 5, datatype="INT64")], outputs))
    np.testing.assert_allclose(infer(server, {"input_ids": tokens.numpy()})["logits"], np.mean(expected, 0), atol=1e-5)


@pytest.mark.extended
def test_workers_draw_different_dropout_masks(serve, tmp_path: Path) -> None:
    torch.jit.script(torch.nn.Sequential(torch.nn.Dropout(0.5))).save(path := tmp_path / "net.pt")
    members = [member(path, dropout=True) | {"name": name} for name in "ab"]
    server = serve(make_config(members, [tensor("x", 256)], [tensor("y", 256, kind="Regression")]))
    found = infer(server, {"x": np.ones((2, 256), "f4")}, return_members=True)
    assert set(found["y@a"].ravel()) == {0, 2}
    assert (found["y@a"] != found["y@b"]).any() and (found["y@a"][0] != found["y@a"][1]).any()
