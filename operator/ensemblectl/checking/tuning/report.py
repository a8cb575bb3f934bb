"""The results of trials and tests, with the keys of their JSON output."""

from typing import final

from pydantic import with_config
from typing_extensions import TypedDict


@final
class TrialProgress(TypedDict):
    """The finished share of an activity."""

    activity: str
    done: float


class TrialReport(TypedDict):
    """The result of a command that runs members on the user's rows."""

    unknownCategories: dict[str, dict[str, int]]
    """The number of rows, by member and column."""


class RecalledOutputs(TrialReport):
    """The result of `ensemble-runtime recall`, with each member's time per row."""

    seconds: dict[str, float]


@with_config(extra="forbid")
@final
class NoReport(TypedDict):
    """The result of a preview, and of a `recall` that has found too few outputs."""


class MetricScores(TypedDict):
    """The main metric on the labels."""

    name: str
    fp32: float
    optimized: float


class HeldOutResult(TypedDict, total=False):
    """A configuration's results for the test rows. It is empty if the configuration was not run."""

    rows: int
    agreement: float
    agreementLowerBound: float
    metric: MetricScores
