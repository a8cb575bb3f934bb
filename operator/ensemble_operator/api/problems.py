"""The one definition of an ensemble's problems. `status.reason`, `Stalled`, Events and `explain` all follow it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from ensemble_operator.api.remedies import REMEDIES
from ensemble_operator.api.status import ConditionType, Problem

ConditionStatus = Literal["True", "False", "Unknown"]
MAX_MESSAGE_LENGTH = 4096
HEALTHY_STATUS: Mapping[ConditionType, ConditionStatus] = {
    ConditionType.ACCEPTED: "True",
    ConditionType.PROFILED: "True",
    ConditionType.PLANNED: "True",
    ConditionType.SUSPENDED: "False",
    ConditionType.DEGRADED: "False",
    ConditionType.READY: "True",
    ConditionType.PROGRESSING: "False",
    ConditionType.CAPACITY_LIMITED: "False",
    ConditionType.CONTESTED: "False",
    ConditionType.SCALING_ACTIVE: "True",
    ConditionType.DRIFTED: "False",
    ConditionType.MERGING_STOPPED: "False",
    ConditionType.NODES_AVOIDED: "False",
}
"""The healthy status of each condition that is no summary of others, with causes ordered before their effects."""
_STALLED_ROLLOUTS = ("UpgradeBlocked", "ProgressDeadlineExceeded", "RolledBack")


@dataclass(frozen=True, slots=True)
class Condition:
    """A status condition without its transition time and generation."""

    type: ConditionType
    status: ConditionStatus
    reason: str
    message: str = ""
    remedy: str = ""
    """It replaces the remedy that `REMEDIES` has for the reason."""
    keeps_failing: bool = False

    @property
    def is_stalled(self) -> bool:
        """Whether the desired spec will not serve without the user's action."""
        if self.type is ConditionType.PROGRESSING:
            return self.status == "False" and self.reason in _STALLED_ROLLOUTS
        if self.type is ConditionType.ACCEPTED:
            return self.status != "True"
        return self.keeps_failing or self.reason == "NotServable"

    @property
    def is_problem(self) -> bool:
        return self.is_stalled or self.status != HEALTHY_STATUS.get(self.type, self.status)


def list_problems(conditions: Iterable[Condition]) -> list[Problem]:
    """Return the problems that the conditions show, with causes before their effects."""
    by_type = {condition.type: condition for condition in conditions}
    problems: dict[tuple[str, str], Problem] = {}  # two conditions may show the same one
    for kind in HEALTHY_STATUS:
        condition = by_type.get(kind)
        if condition is None or not condition.is_problem:
            continue
        remedy = condition.remedy or REMEDIES.get(condition.reason)
        message = condition.message[:MAX_MESSAGE_LENGTH]
        problems[condition.reason, message] = Problem(
            reason=condition.reason, message=message, remedy=remedy, condition=kind.value
        )
    return list(problems.values())
