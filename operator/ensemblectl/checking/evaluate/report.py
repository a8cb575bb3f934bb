"""The report of `evaluate`, with the keys of its JSON output."""

from typing import NotRequired, final

from typing_extensions import TypedDict


class VariantScore(TypedDict):
    """The main metric of a changed ensemble, and whether chance explains its difference from the full one."""

    score: float
    withinChance: bool


class Scores(TypedDict):
    """The main metric of a model, and all of its defined metrics."""

    score: float
    metrics: dict[str, float]
    calibrationError: NotRequired[float]
    calibration: NotRequired[list[list[float]]]
    """The confidence, the accuracy and the share of the rows of each bin."""
    secondsPerRow: float
    without: NotRequired[VariantScore]
    """For a member, the ensemble without it."""


class MemberScores(Scores):
    """The scores of a member alone."""

    name: str


class Disagreement(TypedDict):
    """The disagreement of each pair of members, and the share of the rows on which any two decide differently."""

    measure: str
    pairs: list[list[float]]
    rows: NotRequired[float]


class Subset(VariantScore):
    """The best members for their cost."""

    members: list[str]
    secondsPerRow: float


class FittedWeights(VariantScore):
    """Weights with their cross-validated score."""

    rule: str
    members: dict[str, int]
    objective: str


class ExactCascade(TypedDict):
    """The cost of a cascade that changes no class, and any reason why the manifest cannot have it."""

    membersPerRow: float
    secondsPerRow: float
    refused: NotRequired[str]


@final
class TunedCascade(VariantScore):
    """The cheapest cascade for a target agreement."""

    agreement: float
    stages: list[list[str]]
    thresholds: list[float]
    thresholdsOf: str
    reached: list[float]
    membersPerRow: float
    secondsPerRow: float
    underLoad: list[float] | None
    keepsAccuracy: NotRequired[bool]


@final
class TooFewRows(TypedDict):
    """A target agreement that the rows cannot establish."""

    agreement: float
    rowsNeeded: int


class Similarity(TypedDict):
    """The agreement between two ensembles."""

    measure: str
    score: float


class BaselineScores(TypedDict):
    """The comparison with the ensemble that served a log. The optional keys need labels."""

    comparison: Similarity
    score: NotRequired[float]
    metrics: NotRequired[dict[str, float]]
    withinChance: NotRequired[bool]


class Confusion(TypedDict):
    """The wrong class that a class's rows get most often."""

    name: str
    count: int


class ClassReport(TypedDict):
    """The scores of one class."""

    index: int
    name: str
    support: int
    metrics: dict[str, float]
    mistakenFor: NotRequired[Confusion]


class Mistake(TypedDict):
    """A wrong prediction, as class names or as the value of a regression."""

    label: list[str] | list[float]
    prediction: list[str] | list[float]
    metrics: dict[str, float]


class WorstRowEntry(Mistake):
    """A mistake by its position."""

    row: int


class WorstFile(Mistake):
    """A mistake by its file."""

    file: str


class OutputAnalysis(TypedDict):
    """The result of `ensemble-runtime evaluate`."""

    rows: int
    baseline: NotRequired[BaselineScores]
    labelled: bool
    measure: str
    ensemble: Scores
    members: list[MemberScores]
    disagreement: Disagreement
    classes: NotRequired[list[ClassReport]]
    worstRows: NotRequired[list[WorstRowEntry]]
    subsetsSkipped: NotRequired[str]
    frontier: NotRequired[list[Subset]]
    cascade: NotRequired[ExactCascade]
    cascades: NotRequired[list[TunedCascade]]
    wanted: NotRequired[TunedCascade | TooFewRows]
    cascadeSkipped: NotRequired[str]
    weights: NotRequired[FittedWeights]
    weightsSkipped: NotRequired[str]
    nanRows: int
    # Only `ensemblectl evaluate` adds these.
    kind: NotRequired[str]
    worstFiles: NotRequired[list[WorstFile]]
    log: NotRequired[dict[str, int]]
    """The logged rows, and the count of each finding."""


class EvaluationReport(OutputAnalysis):
    """The result of `ensemblectl evaluate`, in which `worstFiles` replaces `worstRows`."""

    output: str
