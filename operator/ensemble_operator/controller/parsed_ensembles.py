"""Ensembles as their manifests' models: each document is parsed once for as long as it stays as it is."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace

from pydantic import ValidationError

from ensemble_operator.api.ensemble import InferenceEnsemble
from ensemble_operator.api.faults import explain
from ensemble_operator.controller.records import EnsembleRecord


class EnsembleParser:
    """By uid, the last document and what it says."""

    def __init__(self) -> None:
        """Know none yet."""
        self._known: dict[str, tuple[str, InferenceEnsemble | str]] = {}

    def of(self, record: EnsembleRecord, document: str | None = None) -> InferenceEnsemble | str:
        """An ensemble, or what is wrong with its spec; `document`: another spec than the record's."""
        document = record.document if document is None else document
        known = self._known.get(record.uid)
        if known is None or known[0] != document:
            known = self._known[record.uid] = (document, _parse_ensemble(replace(record, document=document)))
        return known[1]

    def forget_all_but(self, uids: Container[str]) -> None:
        """Forget ensembles that are gone."""
        for uid in [uid for uid in self._known if uid not in uids]:
            del self._known[uid]


def _parse_ensemble(record: EnsembleRecord) -> InferenceEnsemble | str:
    try:
        return InferenceEnsemble.model_validate(record.manifest())
    except ValidationError as error:
        return "; ".join(str(fault) for fault in explain(error, InferenceEnsemble))
