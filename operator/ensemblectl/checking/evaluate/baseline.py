"""Reads the requests that the serving ensemble, the baseline, has logged, so that a new one can be compared with it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.server import describe_model
from ensemblectl.data.files import TextFormat
from ensemblectl.data.labels import HeldOutSet, evaluated_output, with_item_outputs
from ensemblectl.data.readers.formats import import_pyarrow
from ensemblectl.running.local.models import dump_config
from ensemblectl.util.messages import note

_MEANING_FIELDS = {"kind", "shape", "axis", "classes", "quantiles", "spread"}
"""The fields in which two outputs must be equal for their values to be comparable."""


@dataclass(frozen=True)
class Baseline:
    """The responses that the baseline has served for the evaluated rows."""

    outputs: Mapping[str, NDArray[Any]]
    """The evaluated output and its variance, by name."""
    dependents: tuple[TensorSpec, ...]
    """The baseline's outputs whose `of` names the evaluated one. They hold its decision threshold."""
    counts: Mapping[str, int]
    """The logged rows, and the count of each finding."""


def read_baseline(
    ensemble: InferenceEnsemble,
    output: TensorSpec,
    baseline: InferenceEnsemble,
    log: str,
    labels: Path | None,
    text_format: TextFormat,
) -> tuple[HeldOutSet, Baseline]:
    """Return the logged requests as inputs of `ensemble`, and the baseline's responses. With labels, only theirs.

    Raises:
        EnsembleError: The outputs are not comparable, the log is unreadable, or it lacks an input.
    """
    import_pyarrow()
    from ensemblectl.data import prediction_log

    baseline_spec = with_item_outputs(baseline.spec)
    _check_comparable(with_item_outputs(ensemble.spec), output, baseline_spec)
    specs = baseline.spec.request_signature.inputs
    columns = prediction_log.list_input_columns(specs)
    # Training again may have overwritten the baseline's files, so only a pinned digest identifies them.
    digests = {member.name: member.model.sha256 for member in baseline.spec.members if not member.shadow}
    if labels is None:
        logged = prediction_log.read_unlabelled_log(baseline, log, output, digests, columns)
    else:
        logged = prediction_log.join_log(baseline, log, labels, text_format, output, digests, columns)

    has_inputs = prediction_log.find_rows_with_inputs(logged.inputs, specs)
    skipped = int((~has_inputs).sum())
    if not has_inputs.any():
        raise DataError(f"--baseline: no usable row of {log} has its inputs; of large files, it has only digests")
    if skipped:
        note(f"logged rows without their inputs, which are skipped: {skipped:,}")
    server = describe_model(ensemble.metadata.name, ensemble.spec)
    arrays = prediction_log.convert_logged_inputs(logged.inputs.filter(has_inputs), specs, server)

    targets = None if labels is None else np.asarray(logged.held_out.labels)[has_inputs]
    outputs = {name: values[has_inputs] for name, values in logged.outputs.items() if "@" not in name}
    dependents = tuple(other for other in baseline_spec.outputs if other.of == output.name)
    counts = {**logged.counts, "rowsWithoutInputs": skipped}
    return replace(logged.held_out, arrays=arrays, labels=targets), Baseline(outputs, dependents, counts)


def collect_baseline_arrays(
    baseline: Baseline | None, output: str, variance: str | None, shape: tuple[int, ...]
) -> dict[str, NDArray[Any]]:
    """Return the baseline's arrays in an `EvaluationRequest`, for predictions of the given shape.

    Raises:
        DataError: A variable dimension has another size than in the predictions.
    """
    if baseline is None:
        return {}
    served = baseline.outputs[output]
    if served.shape != shape:
        raise DataError(f"--baseline: its output '{output}' has the shape {served.shape}, expected {shape}")
    arrays = {"baseline": served}
    if variance is not None:
        arrays["baselineVariances"] = baseline.outputs[variance]
    return arrays


def dump_baseline_dependents(baseline: Baseline | None) -> list[Any]:
    """Return the field `baselineDependents` of an `EvaluationRequest`."""
    return [] if baseline is None else [dump_config(spec) for spec in baseline.dependents]


def _check_comparable(spec: EnsembleSpec, output: TensorSpec, baseline: EnsembleSpec) -> None:
    """Raise a `DataError` unless the evaluated output has the same meaning in both ensembles."""
    if all(other.name != output.name for other in baseline.outputs):
        raise DataError(f"--baseline: it has no output '{output.name}'; choose a common one with --target")
    expected = _describe_meaning(spec, output)
    for field, value in _describe_meaning(baseline, evaluated_output(baseline, output.name)).items():
        if value != expected[field]:
            raise DataError(
                f"--baseline: output '{output.name}' has the {field} {value}, expected {expected[field]} as in the "
                "evaluated manifest; evaluate each of them with --data instead"
            )


def _describe_meaning(spec: EnsembleSpec, output: TensorSpec) -> dict[str, object]:
    fields = output.model_dump(mode="json", include=_MEANING_FIELDS)
    variances = [other.name for other in spec.outputs if other.of == output.name and other.kind is OutputKind.VARIANCE]
    meaning: dict[str, object] = {field: fields.get(field) for field in sorted(_MEANING_FIELDS)}
    meaning["variances"] = variances
    return meaning
