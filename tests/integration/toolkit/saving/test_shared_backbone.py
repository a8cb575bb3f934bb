"""A saved ensemble computes a frozen backbone once, without any setting."""

from __future__ import annotations

import numpy as np
import pytest

import ensemblectl
from ensemble_operator.planner.solve import make_plan
from ensemblectl.running.local.planning import prepare_planning
from support.frozen_backbones import make_net, make_rows, run_net
from support.saving import assert_serves


@pytest.mark.extended
def test_heads_with_different_outputs_and_a_combine_function(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    nets = {"first": make_net(0), "second": make_net(1), "wide": make_net(2, classes=5)}
    records = [{"values": row} for row in make_rows(6)]

    def preprocess(item):
        return 2 * item["values"][None].astype(np.float32)

    def combine(outputs, item):
        return np.concatenate([outputs["first"] - outputs["second"], outputs["wide"]], axis=1)[0]

    def plain(item):
        return combine({name: run_net(net, preprocess(item)) for name, net in nets.items()}, item)

    members = {name: (net, preprocess) for name, net in nets.items()}
    report = ensemblectl.save(tmp_path / "saved", members, combine, data=records[:4])

    assert list(make_plan(prepare_planning(report.manifest, [], quick=True).problem).shared_time) == [tuple(nets)]
    assert_serves(report.manifest, records[4:], plain)
    assert "share no layers" not in capfd.readouterr().err
