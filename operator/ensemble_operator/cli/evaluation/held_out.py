"""Held-out rows and what is right for them, checked before members are fetched, measured and served."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.data.cells import MISSING_VALUES
from ensemble_operator.cli.data.inputs import DataOptions, to_inputs
from ensemble_operator.cli.data.reading import read_rows
from ensemble_operator.cli.data.texts import text_columns_for
from ensemble_operator.cli.evaluation.truth import labelled_rows, split_labels, to_targets
from ensemble_operator.cli.served_ensemble import ServedModel, TensorMetadata
from ensemble_operator.cli.tensors import validate_inputs
from ensemble_runtime.config import Predictions, TensorSpec

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Array = NDArray[Any]

_MAX_OUTPUT_BYTES = 4 * 2**30
"""Of what members put out: it is held in memory twice."""


@dataclass(frozen=True)
class HeldOutSet:
    """Rows that no member was trained on."""

    arrays: Mapping[str, Array]
    """By input."""
    labels: Array | None
    """What is right for each row, as it was written; or, where `known`, as answers are compared with it."""
    known: bool

    def truth(self, spec: EnsembleSpec, shape: tuple[int, ...]) -> Array | None:
        """What is right, for answers of this shape.

        Raises:
            DataError: A label is none that the output could put out.
        """
        if self.labels is None or self.known:
            return self.labels
        return to_targets(
            self.labels, evaluated_output(spec), shape, scored=has_class_scores(spec, evaluated_output(spec))
        )


def read_held_out(ensemble: InferenceEnsemble, data: Path, labels: str | None, reading: DataOptions) -> HeldOutSet:
    """The rows of a file as an ensemble takes them.

    Raises:
        DataError: They cannot be read, do not fit, or are too many, or a label is none.
    """
    spec = ensemble.spec
    found, written = read_rows(data, reading.spelling, text_columns_for(spec.inputs, but=labels)), None
    if labels is not None:
        found, written = split_labels(found, labels, reading.spelling)
    server = _expected_server(ensemble)
    arrays, rows = validate_inputs(server, to_inputs(found, server, reading)[0])
    _check_size(spec, rows)
    if written is None:
        return HeldOutSet(arrays, None, known=True)
    output = evaluated_output(spec)
    known = labelled_rows(written, rows, _missing_label_values(output))
    arrays = {name: array[known] for name, array in arrays.items()}
    if not output.fixed:
        return HeldOutSet(arrays, written[known], known=False)
    written = written.copy()
    written[~known] = written[known][0]  # so that messages count the rows as the file does
    truth = to_targets(written, output, (rows, *output.shape), scored=has_class_scores(spec, output))
    return HeldOutSet(arrays, truth[known], known=True)


def _missing_label_values(output: TensorSpec) -> Collection[str]:
    """What a table says where a label is missing: `none` may be the name of a class."""
    return {""} if output.text else MISSING_VALUES - {name.lower() for name in output.classes}


def evaluated_output(spec: EnsembleSpec) -> TensorSpec:
    """The output that says the most: scores of classes, where there are any."""
    return next((output for output in spec.outputs if has_class_scores(spec, output)), spec.outputs[0])


def has_class_scores(spec: EnsembleSpec, output: TensorSpec) -> bool:
    """Whether an output has scores of classes."""
    return spec.combination.of(output, spec.outputs).predictions is not Predictions.VALUES


def _expected_server(ensemble: InferenceEnsemble) -> ServedModel:
    """What the ensemble will take once it is served."""
    inputs = (
        TensorMetadata(x.name, x.datatype, x.shape, x.max_length, x.max_bytes, tuple(x.examples))
        for x in ensemble.spec.inputs
    )
    return ServedModel("", ensemble.metadata.name, tuple(inputs), 1, None)


def _check_size(spec: EnsembleSpec, rows: int) -> None:
    held = rows * len(spec.members) * sum(output.row_bytes for output in spec.outputs)
    if held > _MAX_OUTPUT_BYTES:
        most = rows * _MAX_OUTPUT_BYTES // held
        raise DataError(f"data: {rows:,} rows are more than can be evaluated at once; send at most {most:,}")
