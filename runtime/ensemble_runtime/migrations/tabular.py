"""The manifests that `init` wrote for tabular models before it recorded the type and an example of each column."""

from __future__ import annotations

OUTLIER_LABELS_OUTPUT = "prediction"
"""The output of an outlier detector's labels, before its scores became the default."""


def may_hold_encoder_strings(*, has_type: bool, is_text: bool) -> bool:
    """Return whether a column may be in a BYTES input only because some encoder had strings for it."""
    return is_text and not has_type


def has_random_rows(*, has_types: bool, has_examples: bool, is_text: bool) -> bool:
    """Return whether an input's synthetic rows are random numbers, which an encoder would reject as unknown."""
    return not (is_text or has_types or has_examples)
