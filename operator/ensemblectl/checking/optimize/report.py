"""The report of `optimize`, with the keys of its JSON output."""

from typing import NotRequired, final

from typing_extensions import TypedDict

from ensemblectl.checking.tuning.report import HeldOutResult, MetricScores, TrialReport


class CascadeSettings(TypedDict):
    """The fields of a manifest's cascade."""

    stages: list[list[str]]
    thresholds: list[float]
    thresholdsOf: str
    reached: list[float]


class Cost(TypedDict):
    """The device time and the memory of a configuration, with the cascade that they assume."""

    secondsPerRow: float
    memoryBytes: int
    cascade: NotRequired[CascadeSettings]


class HeldOutDecision(HeldOutResult):
    """The decision of the test on a configuration."""

    verdict: str


class CandidateReport(Cost, HeldOutDecision):
    """A configuration that the search has found."""

    precisions: dict[str, str]
    speedup: float


class VariantReport(TypedDict):
    """A member in one precision."""

    name: str
    secondsPerRow: NotRequired[float]
    memoryBytes: NotRequired[int]
    skipped: NotRequired[str]


class MemberReport(TypedDict):
    """A member's variants, and the chosen one, which is None if the member is dropped."""

    name: str
    variant: str | None
    precision: str
    calibration: str | None
    variants: list[VariantReport]


class SearchTerms(TrialReport):
    """The rows, the conditions and the metric of a search."""

    rows: dict[str, int]
    targetAgreement: float
    confidence: float
    tolerance: float
    measures: dict[str, str]
    reference: NotRequired[str]
    """What stands in the place of FP32."""
    searched: NotRequired[list[str]]
    notSearched: NotRequired[dict[str, str]]
    metric: NotRequired[MetricScores]


@final
class OptimizationReport(SearchTerms, Cost):
    """The chosen configuration, or FP32 if no candidate has passed."""

    speedup: float
    agreement: float
    agreementLowerBound: float
    fp32SecondsPerRow: float
    fp32MemoryBytes: int
    members: list[MemberReport]
    candidates: list[CandidateReport]
    chosen: int | None
