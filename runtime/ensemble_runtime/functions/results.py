"""The results that plain Python returned for the sample, and their comparison with served ones.

The file is an npz archive without pickles. Its keys are ``CASE/inputs/NAME`` and ``CASE/results/NAME``.
"""

from __future__ import annotations

import hashlib
import json
import zipfile
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from ensemble_runtime.compare import tolerances
from ensemble_runtime.compare.comparison import Comparison
from ensemble_runtime.compare.differences import ValuePair
from ensemble_runtime.compare.tolerances import Tolerance, is_reduced_precision
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.functions.structures import to_array
from ensemble_runtime.transforms.base import Array, Tensors
from ensemble_runtime.util.npz import write_npz

MAX_BYTES = 2**30
"""The limit of the file's content when it is decompressed."""

_FINGERPRINT = "fingerprint"
_MASK_SHARE = 1e-4
"""In FP32, the share of a result's labels that may differ. Some pixels of a large mask are always near a tie."""


@dataclass(frozen=True)
class Case:
    """The inputs of one request and its results, with a batch axis. A file is uint8, and a text has the dtype ``S``."""

    inputs: Tensors
    results: Tensors

    @property
    def items(self) -> int:
        """The number of records."""
        return len(next(iter(self.inputs.values())))


@dataclass(frozen=True)
class StoredResults:
    """The content of a results file."""

    fingerprint: str
    """The result of `compute_fingerprint` for the ensemble that they belong to."""
    cases: Sequence[Case]


def compute_fingerprint(ensemble: Transformable) -> str:
    """Return a digest of what a user changes in order to get other results. A precision or an engine is not."""
    members = [(member.name, member.model.sha256, member.weight) for member in ensemble.members if not member.shadow]
    transforms = []
    for transform in ensemble.transforms or ():
        functions = (transform.files or {}).get(FUNCTIONS_ROLE)
        transforms.append((transform.type, functions and functions.sha256))
    outputs = [(spec.rule, spec.link, spec.temperature, spec.offsets) for spec in ensemble.outputs]
    content = [members, transforms, outputs, ensemble.combination.rule, ensemble.combination.trim]
    return hashlib.sha256(json.dumps(content).encode()).hexdigest()


def write_results(path: Path, stored: StoredResults) -> None:
    """Write a results file."""
    arrays = {_FINGERPRINT: np.array(stored.fingerprint)}
    for index, case in enumerate(stored.cases):
        for part, tensors in (("inputs", case.inputs), ("results", case.results)):
            arrays |= {f"{index}/{part}/{name}": values for name, values in tensors.items()}
    write_npz(path, arrays)


def read_results(path: Path, max_cases: int | None = None) -> StoredResults:
    """Read a results file, or only its first cases.

    Raises:
        ManifestError: It is not a results file, or is too large.
    """
    parts: dict[int, dict[str, dict[str, Array]]] = {}
    try:
        with np.load(path, allow_pickle=False) as file:
            if sum(entry.file_size for entry in file.zip.infolist()) > MAX_BYTES:
                raise ValueError(f"expected at most {MAX_BYTES >> 20} MiB")
            fingerprint = str(file[_FINGERPRINT])
            for key in file.files:
                index, _, rest = key.partition("/")
                if key != _FINGERPRINT and (max_cases is None or int(index) < max_cases):
                    part, _, name = rest.partition("/")
                    parts.setdefault(int(index), {}).setdefault(part, {})[name] = file[key]
        return StoredResults(fingerprint, [Case(case["inputs"], case["results"]) for case in parts.values()])
    except (OSError, ValueError, KeyError, TypeError, zipfile.BadZipFile, zlib.error) as error:
        raise ManifestError(f"{path}: cannot read the results of `save` ({error}); save the ensemble again") from error


def compare_results(
    cases: Sequence[Case], served: Sequence[Mapping[str, Sequence[Array] | Array]], tolerance: Tolerance
) -> list[Comparison]:
    """Compare each output, record by record. `served` has the results of each case's records."""
    if is_reduced_precision(tolerance.relative):
        # A function may end in a decision, which rounding flips for a record near its boundary.
        tolerance = replace(tolerance, outlier_share=max(tolerance.outlier_share, tolerances.HALF.outlier_share))
    comparisons = []
    for name in cases[0].results:
        expected = [to_array(values) for case in cases for values in case.results[name]]
        actual = [to_array(values) for results in served for values in results[name]]
        comparisons.append(_compare_output(name, expected, actual, tolerance))
    return comparisons


def _compare_output(name: str, expected: list[Array], actual: list[Array], tolerance: Tolerance) -> Comparison:
    rows_by_shape: dict[tuple[int, ...], list[int]] = {}
    mismatched = []
    for row, (wanted, found) in enumerate(zip(expected, actual, strict=True)):
        if wanted.shape != found.shape:
            mismatched.append(row)
        elif wanted.size:
            rows_by_shape.setdefault(wanted.shape, []).append(row)
    largest = np.inf if mismatched else 0.0
    for rows in rows_by_shape.values():
        pair = ValuePair(np.stack([expected[row] for row in rows]), np.stack([actual[row] for row in rows]))
        largest = max(largest, float(pair.measure_differences().max()))
        mismatched += np.array(rows)[_find_mismatches(pair, tolerance.relative)].tolist()
    return Comparison(
        output=name,
        rows=len(expected),
        tolerance=tolerance.relative,
        largest_difference=largest,
        mismatched_rows=tuple(sorted(mismatched)),
        is_mismatch=len(mismatched) > tolerance.count_allowed_outliers(len(expected)),
    )


def _find_mismatches(pair: ValuePair, tolerance: float) -> Array:
    is_reduced = is_reduced_precision(tolerance)
    if pair.expected.dtype.kind != "f":
        differing = (pair.measure_differences() > 0).reshape(len(pair.expected), -1)
        return np.asarray(differing.mean(axis=1) > (tolerance if is_reduced else _MASK_SHARE))
    # With few bits, the relative error of a small probability is large, and does not matter.
    are_probabilities = is_reduced and not ((pair.expected < 0) | (pair.expected > 1)).any()
    return replace(pair, are_probabilities=are_probabilities).find_mismatches(tolerance)
