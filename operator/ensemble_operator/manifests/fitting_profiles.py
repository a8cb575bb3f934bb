"""Which ModelProfiles hold for the rows of an ensemble: a model costs more the larger they are. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import dataclass

from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.manifests import labels


@dataclass(frozen=True, slots=True)
class RowSize:
    """The rows that an ensemble gives its models."""

    row_bytes: int
    elsewhere: frozenset[str] = frozenset()
    """Digests of models that an older ensemble gives rows of another size."""


def is_measured(document: ModelProfile) -> bool:
    """Whether an operator has measured it; otherwise somebody wrote it."""
    return document.metadata.labels.get("app.kubernetes.io/managed-by") == labels.MANAGER


def lacks_row_size(document: ModelProfile) -> bool:
    """Whether it was measured with rows of a size that nobody noted."""
    return document.spec.row_bytes is None and is_measured(document)


def select_profiles(documents: Iterable[ModelProfile], rows: RowSize) -> tuple[ModelProfile, ...]:
    """The profiles that hold for such rows; of one point the last counts, so what is written for these is last."""
    possible = [document for document in documents if document.spec.row_bytes in (None, rows.row_bytes)]
    stated = {_get_profile_key(document) for document in possible if document.spec.row_bytes is not None}
    holding = [
        document
        for document in possible
        if not lacks_row_size(document) or _is_assumed_to_match(document, rows, stated)
    ]
    return tuple(sorted(holding, key=lambda one: one.spec.row_bytes is not None and not is_measured(one)))


def _is_assumed_to_match(document: ModelProfile, rows: RowSize, stated: Container[object]) -> bool:
    """Whether what notes no size is taken for one of these rows."""
    return document.spec.model.sha256 not in rows.elsewhere and _get_profile_key(document) not in stated


def _get_profile_key(document: ModelProfile) -> object:
    spec = document.spec
    return spec.model.sha256, spec.device_type, spec.precision, spec.partition
