"""The head runs the transforms, and its shards receive only rows."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np

from support.sample_transforms import Action, declare, make_item
from support.suspension import HOUR_MS


def test_the_rows_of_an_item_reach_the_members_on_a_shard(start: Any, configs: Any, shard: Any, models: Any) -> None:
    config = configs.head(shard.port, transforms=[declare("Ramp")])
    head = start(config).ready()
    status, document, outputs = head.infer(np.stack([make_item(-20, 40), make_item(-20, 40, Action.PROBE)]))
    assert status == 200, document

    rows = np.repeat(np.arange(-20, 20, dtype=np.float32)[:, None], 4, axis=1)
    members = [models.outputs(member["name"], rows) for member in config["members"]]
    combined = np.mean(members, axis=0)
    expected = np.average(combined, axis=0, weights=np.arange(1, 41))
    last_member = models.outputs("m3", np.zeros((1, 4), np.float32))[0]
    np.testing.assert_allclose(outputs["y"], [expected, expected + last_member], atol=1e-5)


def test_shard_serves_until_its_head_has_drained(start: Any, configs: Any) -> None:
    serving = {"hosting": "PerDevice", "drainMs": HOUR_MS, "timeoutMs": HOUR_MS}
    shard = start(configs.shard(serving=serving))
    head = start(configs.head(shard.port, transforms=[declare("Ramp")], serving=serving)).ready()

    with ThreadPoolExecutor() as pool:
        request = pool.submit(head.infer, make_item(-20, 40, seconds=2)[None])
        head.until(lambda: sum(head.metric("ensemble_transform_items_total").values()) == 1)
        for runtime in (shard, head):  # as the kubelets do when a rollout deletes the replica
            runtime.process.send_signal(signal.SIGUSR1)
            runtime.process.send_signal(signal.SIGTERM)
        status, document, _ = request.result()

    assert status == 200, document
    assert [runtime.process.wait(60) for runtime in (head, shard)] == [0, 0]
