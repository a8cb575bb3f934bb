"""Predicates on the names of outputs, which suggest their content. Pure."""

from __future__ import annotations

import re

from ensemble_runtime.config.base import Spread

_SCORES = re.compile(r"logit|prob|score", re.IGNORECASE)
_VALUES = re.compile(
    r"variable|value|regress|predict(ed|ion)|forecast|embed|feature|hidden|box|mask|depth", re.IGNORECASE
)
_INTERMEDIATE = re.compile(r"hidden|feature|attention|past|present|pooler|state", re.IGNORECASE)
_LABELS = re.compile(r"label|class|pred|mask|argmax", re.IGNORECASE)
_MEAN = re.compile(r"(?<![a-z])(means?|mu|loc)(?![a-z])")
_SPREAD = re.compile(
    r"(?<![a-z])(?P<log>log_?)?"
    r"(?:(?P<variance>variances?|vars?|sigma_?2|sigma_?sq(uared)?)|stds?|std_?dev|sd|sigmas?|scale)(?![a-z])"
)


def is_score_name(name: str) -> bool:
    """Return whether a name suggests class scores."""
    return _SCORES.search(name) is not None


def is_value_name(name: str) -> bool:
    """Return whether a name suggests plain values, even if the values resemble logits."""
    return _VALUES.search(name) is not None


def is_intermediate_name(name: str) -> bool:
    """Return whether a name suggests an intermediate result, such as `hidden_states`."""
    return _INTERMEDIATE.search(name) is not None


def is_label_name(name: str) -> bool:
    """Return whether a name suggests predicted classes."""
    return _LABELS.search(name) is not None


def is_mean_name(name: str) -> bool:
    """Return whether a name suggests the mean of a Gaussian."""
    return _MEAN.search(name.lower()) is not None


def find_spread(name: str) -> Spread | None:
    """Return the encoding of a variance that a name such as `std` or `price_log_var` indicates."""
    match = _SPREAD.search(to_snake_case(name))
    if match is None:
        return None
    if match["log"]:
        return Spread.LOG_VARIANCE if match["variance"] else Spread.LOG_STD_DEV
    return Spread.VARIANCE if match["variance"] else Spread.STD_DEV


def is_gaussian_pair(mean: str, variance: str) -> bool:
    """Return whether two names describe one quantity, as `price_mean` and `price_std` do."""
    return _strip_word(mean, _MEAN) == _strip_word(variance, _SPREAD)


def _strip_word(name: str, word: re.Pattern[str]) -> str:
    remainder = word.sub("", to_snake_case(name))
    return re.sub(r"[\W_]", "", remainder)


def to_snake_case(name: str) -> str:
    """Convert `camelCase` to `snake_case`."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
