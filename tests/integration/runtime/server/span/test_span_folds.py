"""Each of two runtimes fuses its own members, and clients still see individual members."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

NEAR, FAR = ["m0", "m1"], ["m2", "m3"]
WEIGHTS = (1.0, 2.0, 0.5, 0.0)


def rows(seed: int) -> Any:
    return np.abs(np.random.default_rng(seed).normal(size=((1, 1, 3, 20)[seed % 4], 4))).astype("f4")


def laid_out(configs: Any, layout: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """The configurations of a shard and its head."""
    shard = configs.shard(folds=[FAR])
    head = configs.head(shard["listen"]["port"], folds=[NEAR, FAR], combination={"rule": "WeightedMean"})
    if layout == "one of them on both":
        head["cells"] += [{"device": "cpu", "member": name, "batchSize": 4} for name in FAR]
    elif layout == "all as one on both":
        near, far = ([{"device": at, "member": name, "batchSize": 8} for name in NEAR + FAR] for at in ("cpu", "far"))
        shard |= {"members": head["members"], "cells": near, "folds": [FAR + NEAR]}
        head |= {"cells": near + far, "folds": [FAR + NEAR]}
    elif layout == "a head that knows of none":
        head |= {"folds": [], "cells": [*head["cells"], {"device": "cpu", "member": "m2", "batchSize": 4}]}
    return shard, head


@pytest.mark.parametrize(
    "layout",
    [
        "one on each",
        "all as one on both",
        pytest.param("one of them on both", marks=pytest.mark.slow),
        pytest.param("a head that knows of none", marks=pytest.mark.slow),
    ],
)
@pytest.mark.extended
def test_fused_outputs_match_members_while_processes_die(layout: str, start: Any, configs: Any, models: Any) -> None:
    shard, head = (start(config).ready() for config in laid_out(configs, layout))

    def ask(seed: int) -> None:
        values, apart = rows(seed), seed % 3 == 0
        status, document, tensors = head.infer(values, parameters={"return_members": apart})
        assert status == 200, document
        own = {f"y@{name}": models.outputs(name, values) for name in NEAR + FAR}
        expected = {"y": np.average(list(own.values()), axis=0, weights=WEIGHTS)} | (own if apart else {})
        assert tensors.keys() == expected.keys()
        for name, tensor in tensors.items():
            np.testing.assert_allclose(tensor, expected[name], rtol=1e-5, atol=1e-6)

    with ThreadPoolExecutor(8) as pool:
        for pid in (head.pid("m3@far"), shard.pid("m3@cpu"), head.pid("combiner")):
            for seed, _ in enumerate(pool.map(ask, range(80))):
                if seed == 30:
                    os.kill(pid, signal.SIGKILL)
    assert '"member": "m2, m3' in shard.log
    assert min(shard.metric("ensemble_cell_rows_total").values()) > 10


def test_fused_members_fail_and_count_for_quorum_individually(start: Any, configs: Any, models: Any) -> None:
    shard = start(configs.shard(files={"m3": "rooted"}, folds=[FAR])).ready()
    serving = {"quorum": {"minMembers": 2, "deadlineMs": 60_000}, "timeoutMs": 90_000}
    head = start(configs.head(shard.port, folds=[NEAR, FAR], serving=serving)).ready()

    def answered_by(members: list[str], values: Any) -> str:
        status, document, tensors = head.infer(values)
        assert status == 200, document
        expected = np.mean([models.outputs(name, values) for name in members], axis=0)
        np.testing.assert_allclose(tensors["y"], expected, rtol=1e-5, atol=1e-6)
        return str(document.get("parameters", {}).get("members_missing", ""))

    def ask(seed: int) -> None:
        values = rows(seed)
        if seed % 5:
            assert not answered_by(NEAR + FAR, values)
        else:
            values[-1, 0] = -1
            assert answered_by([*NEAR, "m2"], values).startswith("m3: returned NaN")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(ask, range(60)))
    shard.kill()
    missing = answered_by(NEAR, rows(2))
    assert "m2: is unreachable" in missing and "m3: is unreachable" in missing
