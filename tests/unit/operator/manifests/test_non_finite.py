"""A shard passes NaN and infinity on exactly if its head would."""

import pytest

from ensemble_operator.manifests.replica import build_replica_objects
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.non_finite import can_pass_non_finite
from support.sample_plans import DIGESTS, SETTINGS, UID, cpu, make_ensemble, make_plan_on

FIRST, *OTHERS = DIGESTS
PLAN = make_plan_on(
    [cpu("cpu0", "a"), cpu("cpu0", "b")], [("a", "cpu0", FIRST, 8), *(("b", "cpu0", m, 8) for m in OTHERS)]
)
TENSORS = [{"name": "x", "datatype": "FP32", "shape": [4]}]
POSTPROCESS = {
    "type": "Functions",
    "allowCode": True,
    "files": {"functions": {"uri": "https://models.example/functions.zip", "sha256": "f" * 64}},
    "options": {"inputs": TENSORS, "outputs": [TENSORS[0] | {"name": "result"}], "postprocess": True},
}
STACKING = {"rule": "Stacking", "model": {"uri": "https://models.example/top.onnx", "format": "ONNX"}}


def build_configs(settings=SETTINGS, **spec):
    objects = build_replica_objects(make_ensemble(**spec), UID, 0, PLAN, DIGESTS, settings)
    return [RuntimeConfig.model_validate_json(x["data"]["config.json"]) for x in objects if x["kind"] == "ConfigMap"]


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        pytest.param({"combination": {"rule": "Median"}}, True, id="rule"),
        pytest.param({"transforms": None}, False, id="no function"),
        pytest.param({"serving": {"quorum": {"minMembers": 2, "deadlineMs": 100}}}, False, id="quorum"),
        pytest.param({"combination": STACKING}, False, id="stacking"),
    ],
)
def test_head_and_shard_decide_alike(spec, expected):
    head, shard = build_configs(**{"transforms": [POSTPROCESS], **spec})
    assert can_pass_non_finite(head) == bool(shard.shard.passes_non_finite) == expected
