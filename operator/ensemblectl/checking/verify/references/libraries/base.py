"""The interface of a member's reference."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from ensemble_runtime.config import Member, OutputKind, TensorSpec
from ensemblectl.checking.verify.commands import UnverifiedReason

Array = NDArray[Any]
Outputs = Mapping[str, Array]
"""A model's outputs by its own names, with the batch axis first."""
Predict = Callable[[Array], Outputs]
"""Maps indices of rows in the user's file to the library's outputs. It raises whatever the library raises."""


class NoReferenceError(Exception):
    """No independent reference exists for a member. The message gives the reason."""

    reason = UnverifiedReason.NO_REFERENCE


class ReferenceFailedError(NoReferenceError):
    """A reference exists, but cannot run here, or on this data."""

    reason = UnverifiedReason.REFERENCE_FAILED


@dataclass(frozen=True)
class Subject:
    """A member to verify, with its file on this machine."""

    member: Member
    path: Path
    inputs: tuple[TensorSpec, ...]
    """The inputs of the ensemble."""
    fetch_folder: Callable[[str, Iterable[str]], Path]
    """Returns a local folder with the named files that exist beside a URI, whatever its scheme."""


@dataclass(frozen=True)
class Hypothesis:
    """A fault that the server may have. It is the likely cause if `predict` reproduces the served result."""

    cause: str
    predict: Predict


@dataclass
class Reference:
    """A member that its library has loaded, together with the user's rows."""

    library: str
    """The name and the version."""
    predict: Predict
    classes: tuple[str, ...] = ()
    """The class names in the model's order, if the model has them."""
    returns_logits: bool | None = None
    """Whether class scores are logits; None if only the manifest says so."""
    predict_labels: Callable[[Array], Array] | None = None
    """Returns the class index of the library's `predict`. Without it, the label is the most probable class."""
    list_hypotheses: Callable[[], Iterable[Hypothesis]] = tuple
    list_traits: Callable[[Array], Mapping[str, Array]] = lambda rows: {}
    """Returns properties that rows may have, such as a missing value in one column, each with a flag for every row."""
    usual_cause: str | None = None
    """The cause to report for a mismatch that nothing more specific explains."""
    notes: list[str] = field(default_factory=list)
    default_calls: Mapping[str, Predict] = field(default_factory=dict)
    """By cause, the library's default call, where the server and `predict` deviate from it on purpose."""
    overridden_calls: Mapping[str, Predict] = field(default_factory=dict)
    """Like `default_calls`, for settings that the user has declared. If one matters, the member is unverified."""
    unconfirmed: str | None = None
    """A setting that `predict` had to take from the manifest, and that leaves the member unverified."""
    score_kind: OutputKind | None = None
    """MultiClass if the library applies a softmax to the logits, and MultiLabel if it applies a sigmoid."""


def spell_classes(labels: Iterable[Any]) -> tuple[str, ...]:
    """Return class labels as names. Libraries store the class 1 as 1, 1.0 or True."""
    names = []
    for label in labels:
        is_integer = not isinstance(label, str) and float(label).is_integer()
        names.append(str(int(label)) if is_integer else str(label))
    return tuple(names)
