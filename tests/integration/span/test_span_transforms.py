"""The head runs the transforms, and its shards receive only rows."""

from __future__ import annotations

from typing import Any

import numpy as np

from support.sample_transforms import Action, declare, make_item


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
