"""Reads the results file of a folder from release 0.6.0. It has no values between the steps.

The file is an npz archive without pickles. Its keys are ``CASE/inputs/NAME`` and ``CASE/results/NAME``.
"""

from __future__ import annotations

import hashlib
import json
import zipfile
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ensemble_runtime.compare.requests import StoredRequest
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.transforms.base import Array

MAX_BYTES = 2**30
"""The limit of the file's content when it is decompressed."""

_FINGERPRINT = "fingerprint"


@dataclass(frozen=True)
class StoredResults:
    """The content of a results file."""

    fingerprint: str
    """The result of `compute_fingerprint` for the ensemble that they belong to."""
    cases: Sequence[StoredRequest]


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
        cases = [StoredRequest(case["inputs"], case["results"]) for case in parts.values()]
        return StoredResults(fingerprint, cases)
    except (OSError, ValueError, KeyError, TypeError, zipfile.BadZipFile, zlib.error) as error:
        raise ManifestError(f"{path}: cannot read the results of `save` ({error}); save the ensemble again") from error
