"""maxSurge and maxUnavailable are validated and rounded as in a Deployment."""

import pytest
from pydantic import ValidationError

from ensemble_operator.api.rollout import Rollout


@pytest.mark.parametrize(
    ("given", "replicas", "limits"),
    [
        ({}, 10, (10, None)),
        ({"maxSurge": "25%", "maxUnavailable": "25%"}, 10, (3, 2)),
        ({"maxSurge": 2, "maxUnavailable": 0}, 10, (2, 0)),
        ({"maxSurge": 0, "maxUnavailable": "10%"}, 3, (0, 1)),
    ],
)
def test_limits_are_resolved_to_replicas(given, replicas, limits):
    rollout = Rollout.model_validate(given)
    assert (rollout.surge_limit(replicas), rollout.unavailable_limit(replicas)) == limits
    assert rollout.model_dump(mode="json", by_alias=True, exclude_defaults=True) == given


@pytest.mark.parametrize("value", [-1, 1001, True, 0.5, "2", "101%", "25 %", "25%\n", [1]])
def test_invalid_count_is_rejected(value):
    with pytest.raises(ValidationError, match="percentage"):
        Rollout.model_validate({"maxSurge": value})


def test_limits_that_allow_no_progress_are_rejected():
    with pytest.raises(ValidationError, match="maxSurge is 0"):
        Rollout.model_validate({"maxSurge": "0%", "maxUnavailable": 0})
