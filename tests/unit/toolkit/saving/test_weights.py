"""The argument `weights` of `save`."""

import pytest

from ensemble_runtime.errors import EnsembleError
from ensemblectl.saving.tensors.rules import read_weighting

NAMES = ["trees", "linear", "net"]


@pytest.mark.parametrize("weights", [{"net": 3, "trees": 1, "linear": 2}, [1, 2, 3]])
def test_weights_have_the_order_of_the_members(weights) -> None:
    weighting = read_weighting(None, weights, NAMES)

    assert (weighting.rule, weighting.weights) == ("WeightedMean", [1, 2, 3])


@pytest.mark.parametrize("weights", [{"trees": 1, "linear": 2, "other": 3}, [1, 2], [1, -1, 1], [0, 0, 0]])
def test_invalid_weights_are_rejected(weights) -> None:
    with pytest.raises(EnsembleError, match="weights:"):
        read_weighting(None, weights, NAMES)
