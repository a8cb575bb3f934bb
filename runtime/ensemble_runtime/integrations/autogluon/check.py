"""Compares the served results of an imported AutoGluon predictor with those of the predictor itself."""

from __future__ import annotations

import numpy as np

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.commands.library_check import MemberCheck
from ensemble_runtime.compare.differences import ValuePair, summarize_differences
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.commands import PredictorCheckRequest
from ensemble_runtime.integrations.autogluon.loading import load_predictor
from ensemble_runtime.integrations.autogluon.reference import predict_rows
from ensemble_runtime.verification.libraries.base import Array, NoReferenceError
from ensemble_runtime.verification.libraries.rows import read_user_rows

_CHANGED = "the manifest or the predictor has changed since the import; run `ensemblectl init` again"
_ROUNDING = "if few rows differ, a rounding error of one stack level has crossed a split of the next; otherwise "


def check_predictor(request: PredictorCheckRequest) -> MemberCheck:
    """Return the comparison, or why there is none."""
    try:
        predictor = load_predictor(request.predictor)
        expected = predict_rows(predictor, request.model, read_user_rows(request.data, request.inputs), request.inputs)
    except (ModelInvalidError, NoReferenceError) as error:
        return MemberCheck(member=request.name, cause=str(error))
    except Exception as error:  # AutoGluon and pandas raise many types
        return MemberCheck(member=request.name, cause=f"AutoGluon rejects the rows: {summarize_error(error)}")

    with np.load(request.served, allow_pickle=False) as file:
        served = dict(file)
    pairs = {name: _pair(name, values, served[name]) for name, values in expected.items() if name in served}
    if not pairs or any(pair.expected.shape != pair.served.shape for pair in pairs.values()):
        return MemberCheck(member=request.name, cause=f"expected the outputs {', '.join(expected)}; {_CHANGED}")
    rows = np.array(request.data.rows)
    comparisons = [summarize_differences(name, pair, rows, request.tolerance) for name, pair in pairs.items()]
    cause = None
    if any(comparison.is_mismatch for comparison in comparisons):
        cause = _ROUNDING + _CHANGED if request.is_stacked else _CHANGED
    return MemberCheck(member=request.name, library="AutoGluon", comparisons=comparisons, cause=cause)


def _pair(name: str, expected: Array, served: Array) -> ValuePair:
    if name == "probabilities":
        return ValuePair(expected, served, are_probabilities=True, class_axis=1)
    return ValuePair(expected, served)
