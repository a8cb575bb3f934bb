"""Compares the served results of an imported AutoGluon predictor with those of the predictor itself."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np

from ensemble_runtime.checks.differences import ValuePair, summarize_differences
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.loading import load_predictor
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.util.bisection import bisect_failures
from ensemblectl.checking.verify.commands import MemberCheck, RejectedRow, UnverifiedReason
from ensemblectl.checking.verify.references.libraries.base import Array, NoReferenceError, ReferenceFailedError
from ensemblectl.checking.verify.references.threads import compare_on_either_thread_count
from ensemblectl.checking.verify.references.user_files import read_user_rows
from ensemblectl.integrations.autogluon.commands import PredictorCheckRequest
from ensemblectl.integrations.autogluon.reference import build_frame, predict_rows

_CHANGED = "the manifest or the predictor has changed since the import; run `ensemblectl init` again"
_ROUNDING = "if few rows differ, a rounding error of one stack level has crossed a split of the next; otherwise "


def check_predictor(request: PredictorCheckRequest) -> MemberCheck:
    """Return the comparison, or why there is none."""
    try:
        predictor = load_predictor(request.predictor)
        return compare_on_either_thread_count(partial(_compare_with_predictor, predictor, request))
    except NoReferenceError as error:
        return MemberCheck(member=request.name, reason=error.reason, cause=str(error))
    except ModelInvalidError as error:
        return MemberCheck(member=request.name, reason=UnverifiedReason.REFERENCE_FAILED, cause=str(error))


def _compare_with_predictor(predictor: Any, request: PredictorCheckRequest) -> MemberCheck:
    table = build_frame(predictor, read_user_rows(request.data, request.inputs), request.inputs)
    predict = partial(predict_rows, predictor, request.model, table)
    rows = np.array(request.data.rows)
    parts, errors = bisect_failures(predict, rows, Exception)  # AutoGluon and pandas raise many types
    if not parts:
        raise ReferenceFailedError(f"AutoGluon rejects every row: {summarize_error(errors[rows[0]])}")
    _, unserved_errors = bisect_failures(predict, np.array(request.unserved_rows), Exception)
    errors |= unserved_errors

    is_accepted = ~np.isin(rows, list(errors))
    expected = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    with np.load(request.served, allow_pickle=False) as file:
        pairs = _pair_outputs(expected, {name: file[name][is_accepted] for name in file})
    comparisons = [summarize_differences(name, pairs[name], rows[is_accepted], request.tolerance) for name in pairs]

    cause = None
    if any(comparison.is_mismatch for comparison in comparisons):
        cause = _ROUNDING + _CHANGED if request.is_stacked else _CHANGED
    notes = []
    if request.model not in (None, predictor.model_best):
        notes.append(f"compared with the model {request.model}; by default, `predict` uses {predictor.model_best}")
    return MemberCheck(
        member=request.name,
        library="AutoGluon",
        comparisons=comparisons,
        cause=cause,
        notes=notes,
        rejected_rows=[RejectedRow(row=row, error=summarize_error(errors[row])) for row in sorted(errors)],
    )


def _pair_outputs(expected: Mapping[str, Array], served: Mapping[str, Array]) -> dict[str, ValuePair]:
    pairs = {name: _pair(name, values, served[name]) for name, values in expected.items() if name in served}
    # The user may remove the label, but a renamed one must not escape the comparison.
    has_renamed_output = len(pairs) < min(len(expected), len(served))
    if has_renamed_output or any(pair.expected.shape != pair.served.shape for pair in pairs.values()):
        raise ReferenceFailedError(f"expected the outputs {', '.join(expected)}; {_CHANGED}")
    return pairs


def _pair(name: str, expected: Array, served: Array) -> ValuePair:
    if name == "probabilities":
        return ValuePair(expected, served, are_probabilities=True, class_axis=1)
    return ValuePair(expected, served)
