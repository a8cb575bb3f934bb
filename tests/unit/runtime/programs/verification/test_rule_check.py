"""The rule gets the members' stored outputs, so it has the tolerance of FP32 whatever their precision."""

import numpy as np
import pytest

from ensemble_runtime.checks.samples import SampleBatch, Samples
from ensemble_runtime.errors import VerificationError
from ensemble_runtime.programs.verification.digests import hash_rule
from ensemble_runtime.programs.verification.rule import check_rule
from support.stepped_pipeline import make_config

VALUES = np.random.default_rng(0).normal(size=(3, 16, 3)).astype("f4")


@pytest.mark.parametrize("precision", ["FP32", "FP16"])
def test_rule_may_round_but_not_differ_by_a_percent(precision: str) -> None:
    config = make_config(members=[{"name": name, "precision": precision} for name in "abc"])
    outputs = {name: {"y": values} for name, values in zip("abc", VALUES, strict=True)}
    batch = SampleBatch({"x": VALUES[0]}, outputs, combined={"y": VALUES.mean(axis=0)})
    samples = Samples({}, [batch], rule=hash_rule(config))

    check_rule(lambda values: [1.00001 * np.mean(values[0], axis=0)], config, samples, None)
    with pytest.raises(VerificationError, match="the rule Mean"):
        check_rule(lambda values: [1.01 * np.mean(values[0], axis=0)], config, samples, None)
