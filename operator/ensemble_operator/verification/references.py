"""The independent references of whole ensembles, by the type of the transform that stands for their library."""

from __future__ import annotations

from collections.abc import Callable

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.integrations.autogluon.verification import check_predictor
from ensemble_operator.integrations.nnunet.verification import check_masks
from ensemble_operator.verification.served_items import ServedItems
from ensemble_runtime.config.library_check import MemberCheck

CheckEnsemble = Callable[[ServedItems], MemberCheck]
"""Requests the results of the items, and compares them with the library's own. It names its check `ENSEMBLE`."""


REFERENCES: dict[str, CheckEnsemble] = {
    "NnUNet": check_masks,
    "AutoGluon": check_predictor,
}


def find_reference(spec: EnsembleSpec) -> CheckEnsemble | None:
    """Return the check against the library that the ensemble was imported from, if there is one."""
    return next((REFERENCES[x.type] for x in spec.transforms or () if x.type in REFERENCES), None)
