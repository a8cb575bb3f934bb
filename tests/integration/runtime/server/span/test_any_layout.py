"""In any layout, an ensemble's output is its rule applied to the members that succeeded.

A seed selects the rule, fused groups, shards, quorum, shadow, cascade, gateways and shapes. Each member returns NaN for
a row that is negative in the member's own column, so a request selects the members that fail. The combiner and a cell
are killed during the test.
"""

from __future__ import annotations

import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import accumulate, combinations
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

MOST, CLASSES = 6, 3
STAGED = ("Mean", "WeightedMean", "SoftVote", "HardVote", "GeometricMean")
RULES = (*STAGED, "Median", "Maximum")
MATRICES = {f"m{i}": np.random.default_rng(i).normal(size=(MOST, CLASSES)).astype("f4") for i in range(MOST)}
SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 120))]
Document = dict[str, Any]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.rotate(12)
def test_output_is_rule_over_successful_members(seed: int, start: Any, configs: Any, tmp_path: Path) -> None:
    draw = random.Random(seed)
    ensemble = drawn(draw, tmp_path)
    runtimes = [runtime.ready() for runtime in [start(config) for config in laid_out(draw, ensemble, configs)]]
    head, one = runtimes[-1], draw.choice(runtimes)
    killed = {40: head.pid("combiner"), 80: one.pid("{member}@{device}".format(**draw.choice(one.config["cells"])))}
    with ThreadPoolExecutor(8) as pool:
        for turn, _ in enumerate(pool.map(partial(ask, head, ensemble), range(1000 * seed, 1000 * seed + 120))):
            if turn in killed:
                os.kill(killed[turn], signal.SIGKILL)


def drawn(draw: random.Random, folder: Path) -> Document:
    """Return an ensemble without cells; its `folds` list all groups, including those with one member."""
    names, rule = list(MATRICES)[: draw.randint(2, MOST)], draw.choice(RULES)
    staged = rule in STAGED and draw.random() < 0.5
    variable, shadow = (not staged and draw.random() < 0.25 for _ in range(2))
    logits = draw.random() < 0.25
    members = [
        {"name": name, "weight": draw.uniform(0.5, 2), "model": model(folder, name, variable=variable, logits=logits)}
        for name in names
    ]
    draw.shuffle(names)
    groups = [[names.pop()]] if shadow else []
    members = [member | {"shadow": [member["name"]] in groups} for member in members]
    combination: Document = {"rule": rule, "predictions": "Logits" if logits else "Probabilities"}
    stages = cut(draw, names, 0.4) if staged else [names]
    if len(stages) > 1:
        combination["cascade"] = {"sameAnswer": "Always", "stages": stages, "audit": draw.choice([0, 0.5])}
    serving = {
        "hosting": draw.choice(["PerCell", "PerDevice"]),
        "gateways": draw.choice([1, 1, 2]),
        "timeoutMs": 50_000,
    }
    if draw.random() < 0.7:
        serving["quorum"] = {"minMembers": draw.randint(1, len(names)), "deadlineMs": 40_000}
    if draw.random() < 0.3:
        serving["queueRows"] = 64
    tensor = {"datatype": "FP32"} | ({"maxLength": 3} if variable else {})
    return {
        "members": members,
        "inputs": [tensor | {"name": "x", "shape": [-1] * variable + [MOST]}],
        "outputs": [tensor | {"name": "y", "shape": [-1] * variable + [CLASSES]}],
        "combination": combination,
        "serving": serving,
        "folds": groups + [group for stage in stages for group in cut(draw, stage, 0.35)],
    }


def cut(draw: random.Random, names: list[str], chance: float) -> list[list[str]]:
    parts = [names[:1]]
    for name in names[1:]:
        if draw.random() < chance:
            parts.append([])
        parts[-1].append(name)
    return parts


def model(folder: Path, name: str, *, variable: bool, logits: bool) -> Document:
    nodes = [
        ("MatMul", ["x", "w"], "z"),
        ("Identity" if logits else "Softmax", ["z"], "p"),
        ("MatMul", ["x", "own"], "number"),
        ("Sqrt", ["number"], "root"),
        ("Sub", ["root", "root"], "zero"),
        ("Add", ["p", "zero"], "y"),
    ]
    x, y = (
        helper.make_tensor_value_info(end, TensorProto.FLOAT, ["rows", *["length"] * variable, size])
        for end, size in (("x", MOST), ("y", CLASSES))
    )
    own = np.eye(MOST, dtype="f4")[:, [int(name[1:])]]
    weights = [numpy_helper.from_array(MATRICES[name], "w"), numpy_helper.from_array(own, "own")]
    graph = helper.make_graph([helper.make_node(kind, of, [to]) for kind, of, to in nodes], "m", [x], [y], weights)
    path = folder / f"{name}.onnx"
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)
    return {"uri": path.as_uri(), "format": "ONNX"}


def laid_out(draw: random.Random, ensemble: Document, configs: Any) -> list[Document]:
    """Return the configurations of up to two shards and their head; each group runs in one or two of them."""
    far = ["far", "further"][: draw.randint(0, 2)]
    cells = [
        {"device": place, "member": name, "batchSize": size}
        for group in ensemble["folds"]
        for place in draw.sample(["cpu", "other", *far], draw.choice([1, 1, 2]))
        for size in [draw.choice([1, 4, 8, 32])]
        for name in group
    ]
    ensemble = ensemble | {"folds": [group for group in ensemble["folds"] if len(group) > 1]}
    shards = {}
    for place in far:
        if there := {cell["member"]: cell | {"device": "cpu"} for cell in cells if cell["device"] == place}:
            shards[place] = configs.shard(
                members=[member | {"shadow": False} for member in ensemble["members"] if member["name"] in there],
                cells=list(there.values()),
                folds=[fold for fold in ensemble["folds"] if fold[0] in there],
                **{key: ensemble[key] for key in ("inputs", "outputs")},
            )
    head = configs.head(0, cells=cells, **ensemble)
    (device,), (remote,) = head["devices"], head["remotes"]
    head["devices"].append(device | {"name": "other", "cores": [max(os.sched_getaffinity(0))]})
    urls = {place: f"http://127.0.0.1:{shard['listen']['port']}" for place, shard in shards.items()}
    return [*shards.values(), head | {"remotes": [remote | {"name": name, "url": url} for name, url in urls.items()]}]


def send_request(head: Any, rows: Any, parameters: Document) -> tuple[int, Document, Document]:
    """Send a request, and repeat it while a process is being replaced."""
    status, document, tensors = head.infer(rows, parameters=dict(parameters))
    while status == 503 and "is not ready" in document["error"]:
        status, document, tensors = head.ready().infer(rows, parameters=dict(parameters))
    return status, document, tensors


def ask(head: Any, ensemble: Document, seed: int) -> None:
    """Send a random request and check the response."""
    draw, combination = random.Random(seed), ensemble["combination"]
    shape = [draw.randint(1, 3) if size == -1 else size for size in ensemble["inputs"][0]["shape"]]
    rows = np.random.default_rng(seed).uniform(0.1, 2, (draw.choice([1, 1, 2, 7, 40]), *shape)).astype("f4")
    # Not at first, because a cascade bypasses its stages for a while after a failure.
    failures = draw.choice([0, 0, 1, 1, 2]) if seed % 1000 > 30 + 30 * ("cascade" in combination) else 0
    failing = draw.sample([member["name"] for member in ensemble["members"]], failures)
    for name in failing:
        rows[draw.randrange(len(rows)), ..., int(name[1:])] = -1
    weights = {member["name"]: member["weight"] for member in ensemble["members"] if not member["shadow"]}
    wishes = {"return_members": True, "disagreement": True, "priority": draw.randint(1, 3)}
    asked = {name: value for name, value in wishes.items() if draw.random() < 0.15}
    sound = {name: weight for name, weight in weights.items() if name not in failing}
    needed = ensemble["serving"].get("quorum", {}).get("minMembers", len(weights))
    in_stages = "cascade" in combination and asked.keys() <= {"priority"}

    status, document, tensors = send_request(head, rows, asked)
    if status != 200:
        assert status == 500 and len(sound) < needed, document
        assert any(name in document["error"] for name in failing), document
        assert not any(name in document["error"] for name in sound), document
        return
    if in_stages:  # a row may exit before it reaches the failing member
        possible = [
            by_rule(combination["rule"], some, rows)
            for names in accumulate(combination["cascade"]["stages"])
            for count in range(len(failing) + 1)
            for missing in combinations(failing, count)
            if (some := {name: weights[name] for name in names if name not in missing})
        ]
        assert np.isclose(possible, tensors["y"], atol=1e-4).all(axis=-1).any(axis=0).all()
        assert failing or (possible[-1].argmax(axis=-1) == tensors["y"].argmax(axis=-1)).all()
        return
    assert len(sound) >= needed
    assert document.get("parameters", {}).get("members_used", ",".join(weights)) == ",".join(sound)
    np.testing.assert_allclose(tensors["y"], by_rule(combination["rule"], sound, rows), atol=1e-4)
    for name in sound if "return_members" in asked else ():
        own = rows @ MATRICES[name] if combination["predictions"] == "Logits" else probabilities(name, rows)
        np.testing.assert_allclose(tensors[f"y@{name}"], own, atol=1e-4)


def probabilities(name: str, rows: Any) -> Any:
    powers = np.exp(rows.astype("f8") @ MATRICES[name])
    return powers / powers.sum(axis=-1, keepdims=True)


def by_rule(rule: str, weights: dict[str, float], rows: Any) -> Any:
    said = np.stack([probabilities(name, rows) for name in weights])

    def weighted(values: Any) -> Any:
        return np.average(values, axis=0, weights=list(weights.values()))

    answer = {
        "Mean": said.mean(axis=0),
        "WeightedMean": weighted(said),
        "SoftVote": weighted(said),
        "HardVote": weighted(np.eye(CLASSES)[said.argmax(axis=-1)]),
        "GeometricMean": np.exp(weighted(np.log(said))),
        "Median": np.median(said, axis=0),
        "Maximum": said.max(axis=0),
    }[rule]
    return answer / answer.sum(axis=-1, keepdims=True)
