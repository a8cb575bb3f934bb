"""Which changes a runtime can make in place, and what an update can carry."""

from __future__ import annotations

import json
from typing import Any

import pytest

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.rollouts.updates import MAX_UPDATE_BYTES, InPlaceChange, Update, Version, check_in_place
from ensemble_runtime.errors import ManifestError

OLD = {"uri": "https://models.example/old", "format": "ONNX", "sha256": "0" * 64}
NEW = OLD | {"uri": "https://models.example/new", "sha256": "1" * 64}
GPU = {"name": "d", "kind": "GPU", "type": "a100", "memoryBytes": 1}
EMBEDDING = {"name": "y", "datatype": "FP32", "shape": [3], "kind": "Embedding"}
CELLS = [{"device": "d", "member": name, "batchSize": 4} for name in "abc"]
CASCADE = {"agreement": 0.9, "stages": [["a"]], "thresholds": [0.5]}
REMOTE = {
    "remotes": [{"name": "far", "url": "http://far:8000", "tokenFile": "token"}],
    "cells": [CELLS[0] | {"device": "far"}, CELLS[1] | {"device": "far"}, CELLS[2]],
}


def make_config(a: dict[str, Any] | None = None, **fields: Any) -> RuntimeConfig:
    document = {
        "name": "e",
        "members": [{"name": "a", "model": OLD} | (a or {}), *({"name": name, "model": OLD} for name in "bc")],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [3]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
        "devices": [{"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}],
        "cells": CELLS,
    }
    return RuntimeConfig.model_validate(document | fields)


@pytest.mark.parametrize(
    ("common", "change", "loads"),
    [
        ({}, {"a": {"weight": 2, "shadow": True}}, ()),
        ({}, {"serving": {"timeoutMs": 50, "memberTimeoutMs": 9, "quorum": {"minMembers": 1, "deadlineMs": 5}}}, ()),
        ({"combination": {"cascade": CASCADE}}, {"combination": {"cascade": CASCADE | {"thresholds": [1]}}}, ()),
        ({}, {"a": {"model": OLD | {"uri": NEW["uri"]}}}, ()),
        ({"devices": [GPU]}, {"a": {"model": NEW}}, ("a",)),
        ({"folds": [["b", "a"]]}, {"a": {"model": NEW}}, ("b", "a")),
        (REMOTE, {"a": {"weight": 2}}, ()),
    ],
)
def test_change_is_made_in_place(common: dict[str, Any], change: dict[str, Any], loads: tuple[str, ...]) -> None:
    running, desired = make_config(**common), make_config(**common | change)
    assert check_in_place(running, desired) == InPlaceChange(loads=loads)
    text = Update(current=Version.of(desired, "2")).model_dump_json(by_alias=True).encode()
    assert Update.parse(text).current.apply(running) == desired


@pytest.mark.parametrize(
    ("common", "change", "reason"),
    [
        ({}, {"a": {"model": NEW | {"allowPickle": True}}}, "members[0].model.allowPickle"),
        ({}, {"a": {"model": NEW | {"allowCode": True}}}, "members[0].model.allowCode"),
        ({}, {"a": {"model": NEW | {"format": "TorchScript"}}}, "members[0].model.format"),
        ({}, {"a": {"name": "z"}, "cells": [CELLS[0] | {"member": "z"}, *CELLS[1:]]}, "expected a, b, c"),
        ({}, {"cells": [CELLS[0] | {"batchSize": 8}, *CELLS[1:]]}, "cells[0].batchSize"),
        ({}, {"serving": {"queueRows": 9}}, "serving.queueRows"),
        ({}, {"combination": {"cascade": CASCADE}}, "stages"),
        ({}, {"a": {"model": NEW | {"sha256": None}}}, "sha256"),
        ({"folds": [["a", "b"]]}, {"a": {"shadow": True, "model": NEW}}, "shadow in a fused group"),
        (
            {"combination": {"rule": "Concatenate", "predictions": "Values"}, "outputs": [EMBEDDING]},
            {"a": {"shadow": True}},
            "number of members",
        ),
        ({"combination": {"rule": "Stacking", "model": OLD}}, {"a": {"shadow": True}}, "number of members"),
        (REMOTE, {"a": {"shadow": True}}, "shard"),
        (REMOTE, {"a": {"model": NEW}}, "shard"),
        ({"shard": {"tokenFile": "token"}}, {"a": {"model": NEW}}, "shard"),
        ({"devices": [GPU], "serving": {"hosting": "Isolated"}}, {"a": {"model": NEW}}, "overlap"),
        ({"cells": [cell | {"limitBytes": 9} for cell in CELLS]}, {"a": {"model": NEW}}, "memory limit"),
    ],
)
def test_change_needs_a_restart(common: dict[str, Any], change: dict[str, Any], reason: str) -> None:
    assert reason in check_in_place(make_config(**common), make_config(**common | change)).reason


@pytest.mark.parametrize(
    ("member", "source", "reason"),
    [
        ({}, {"secretName": "s3"}, "Secret"),
        ({"partition": {"objective": "Latency"}}, {}, "partitioned"),
        ({"engines": {"pin": ["*.cuda-graph"]}}, {}, "CUDA graphs"),
    ],
)
def test_member_cannot_get_a_new_model(member: dict[str, Any], source: dict[str, Any], reason: str) -> None:
    running, desired = (make_config(member | {"model": model | source}) for model in (OLD, NEW))
    assert reason in check_in_place(running, desired).reason
    assert not check_in_place(running, make_config(member | {"model": OLD | source, "weight": 2})).reason


@pytest.mark.parametrize("field", ["allowPickle", "allowCode", "format", "secretName"])
def test_update_cannot_carry_an_opt_in(field: str) -> None:
    document = Update(current=Version.of(make_config(), "1")).model_dump(mode="json", by_alias=True)
    document["current"]["members"]["a"][field] = True
    with pytest.raises(ManifestError, match=field):
        Update.parse(json.dumps(document).encode())


def test_invalid_values_and_oversized_updates_are_rejected() -> None:
    with pytest.raises(ManifestError, match="timeout"):
        Version.of(make_config(), "1").model_copy(update={"timeout_ms": -1.0}).apply(make_config())
    with pytest.raises(ManifestError, match="larger"):
        Update.parse(b" " * (MAX_UPDATE_BYTES + 1))


def make_saved(digit: str, limit: int = 64, **file: Any) -> RuntimeConfig:
    """Return a saved ensemble whose transform file and examples follow from a digit."""
    files = {"functions": {"uri": f"https://models.example/{digit}", "sha256": digit * 64, **file}}
    city = {"name": "city", "datatype": "BYTES", "shape": [1], "examples": [digit], "maxBytes": limit}
    transform = {"type": "Functions", "allowCode": True, "files": files, "options": {"inputs": [city]}}
    inputs = [{"name": "x", "datatype": "FP32", "shape": [3], "examples": [digit]}]
    return make_config(transforms=[transform], inputs=inputs)


def test_version_carries_transform_files_and_examples() -> None:
    running, desired = make_saved("1"), make_saved("2")
    assert check_in_place(running, desired) == InPlaceChange(loads_transforms=True)
    text = Update(current=Version.of(desired, "2")).model_dump_json(by_alias=True, exclude_none=True)
    assert Update.parse(text.encode()).current.apply(running) == desired
    assert running == make_saved("1")


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ({"limit": 128}, "the signature (transforms[0].options.inputs[0].maxBytes)"),
        ({"trainedWith": ["pandas==9.0"]}, "the environment (transforms[0].files.functions.trainedWith)"),
        ({"sha256": None}, "no `sha256`"),
    ],
)
def test_other_changes_of_a_saved_ensemble_need_a_restart(change: dict[str, Any], cause: str) -> None:
    running = make_saved("1")
    assert cause in check_in_place(running, make_saved("2", **change)).reason
