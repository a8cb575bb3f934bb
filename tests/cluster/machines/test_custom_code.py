"""A Python member on real nodes, before and after the administrator allows custom code."""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import numpy as np
import pytest

from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.models import COLUMNS
from support.testbed.processes import wait_for
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(600)
CODE = """
class Constant:
    inputs = {{"x": ("FP32", [{columns}])}}
    outputs = {{"y": ("FP32", [{classes}])}}
    def load(self, context): pass
    def predict(self, inputs): return {{"y": [[1.0] + [0.0] * ({classes} - 1)] * len(inputs["x"])}}
"""


@pytest.mark.slow
def test_python_member_is_profiled_and_served_once_allowed(
    machines: Machines, cluster: Cluster, served: Callable[..., Served]
) -> None:
    custom = served("custom", 1, devices={"kinds": ["CPU"], "max": 1})
    spec = custom.manifest["spec"]
    (classes,) = spec["outputs"][0]["shape"]
    code = CODE.format(columns=COLUMNS, classes=classes)
    (machines.models.folder / "constant.py").write_text(code)
    model = {
        "uri": spec["members"][0]["model"]["uri"].rpartition("/")[0] + "/constant.py",
        "format": "Python",
        "className": "Constant",
        "allowCode": True,
        "sha256": hashlib.sha256(code.encode()).hexdigest(),
    }
    custom.apply(members=[{"name": "constant", "model": model, "batchSizes": [4]}])
    custom.wait("Accepted", "False")
    assert custom.space.condition("custom", "Accepted")[1] == "CustomCodeNotAllowed"
    wait_for(lambda: any(e["reason"] == "CustomCodeNotAllowed" for e in custom.space.events()), "the Event")
    assert not custom.space.items("pods", "custom")

    try:
        cluster.chart.install(flags=["--set", "allowCustomCode=true"])
        custom.wait()
        np.testing.assert_array_equal(custom.predict(np.zeros((2, COLUMNS), "f4")), np.eye(classes)[[0, 0]])
    finally:
        cluster.chart.install()
    custom.wait("Accepted", "False")
    assert len(custom.pods()) == 1
