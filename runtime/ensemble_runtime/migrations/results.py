"""Reads the results file of release 0.6.0 as a samples file.

It is an npz archive without pickles, whose keys are ``CASE/inputs/NAME`` and ``CASE/results/NAME``. It has requests
with their results, so `verify` compares them end to end. It has no values between the steps, which a replica checks, so
a replica serves unverified.
"""

from __future__ import annotations

import hashlib
import json
import zipfile
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

Tensors = dict[str, NDArray[Any]]

_FINGERPRINT = "fingerprint.npy"


@dataclass(frozen=True)
class StoredResults:
    """The content of a results file."""

    ensemble_digest: str
    """See `migrate_ensemble_digest`."""
    requests: list[tuple[Tensors, Tensors]]
    """The inputs and the results of each."""


def read_results(archive: zipfile.ZipFile, max_requests: int | None) -> StoredResults | None:
    """Return the content of a results file, or None for another archive. The caller limits its size.

    Raises:
        KeyError: A part is missing.
        ValueError: An entry is invalid.
    """
    entries = archive.namelist()
    if _FINGERPRINT not in entries:
        return None
    entries.remove(_FINGERPRINT)
    cases: dict[int, dict[str, Tensors]] = {}
    for entry in entries:
        case, part, name = entry.removesuffix(".npy").split("/", 2)
        if max_requests is None or int(case) < max_requests:
            parts = cases.setdefault(int(case), {})
            parts.setdefault(part, {})[name] = _read_array(archive, entry)
    requests = [(parts["inputs"], parts["results"]) for parts in cases.values()]
    return StoredResults(str(_read_array(archive, _FINGERPRINT)), requests)


def _read_array(archive: zipfile.ZipFile, entry: str) -> NDArray[Any]:
    with archive.open(entry) as file:
        values: NDArray[Any] = np.lib.format.read_array(file, allow_pickle=False)
    return values


def migrate_ensemble_digest(stored: str, current: str, spec: Mapping[str, Any]) -> str:
    """Return a stored digest of an ensemble, or `current` if release 0.6.0 has computed it for the same ensemble.

    Args:
        stored: The digest in a samples file.
        current: Today's digest of `spec`.
        spec: The ensemble's spec, with all its defaults.
    """
    members = []
    for member in spec["members"]:
        if not member["shadow"]:
            members.append((member["name"], member["model"]["sha256"], member["weight"]))
    transforms = []
    for transform in spec.get("transforms") or ():
        functions = (transform.get("files") or {}).get("functions")
        transforms.append((transform["type"], functions and functions.get("sha256")))
    outputs = []
    for output in spec["outputs"]:
        outputs.append([output.get(field) for field in ("rule", "link", "temperature", "offsets")])
    combination = spec["combination"]
    content = [members, transforms, outputs, combination["rule"], combination.get("trim")]
    digest = hashlib.sha256(json.dumps(content).encode()).hexdigest()
    return current if stored == digest else stored
