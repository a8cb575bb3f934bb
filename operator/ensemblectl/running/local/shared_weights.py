"""Decides whether a quick profile is worth extending with a member's layers."""

from __future__ import annotations

import zipfile
from urllib.parse import unquote, urlsplit

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.manifests.shared_layers import list_sharing_candidates
from ensemble_runtime.config import ModelFormat

_MIN_WEIGHT_BYTES = 2**14
"""Smaller tensors are often equal in unrelated models, such as unused biases and tables of positions."""


def may_share_layers(spec: EnsembleSpec, member: MemberSpec) -> bool:
    """Return whether a member may share layers with another one.

    The layers of a torch member take a conversion to ONNX, which would delay the first response of ordinary folds.
    Its archive must therefore have a weight in common with another member's.
    """
    others = list_sharing_candidates(spec, member)
    if member.model.format == ModelFormat.ONNX or not others:
        return bool(others)
    checksums = _read_weight_checksums(member)
    return any(not checksums.isdisjoint(_read_weight_checksums(other)) for other in others)


def _read_weight_checksums(member: MemberSpec) -> set[tuple[int, int]]:
    """Return the size and the CRC of each large tensor in a local torch archive, from its table of contents."""
    uri = urlsplit(member.model.uri)
    if uri.scheme != "file":
        return set()
    try:
        with zipfile.ZipFile(unquote(uri.path)) as archive:
            entries = archive.infolist()
    except (OSError, zipfile.BadZipFile):  # profiling reports it
        return set()
    # Tensors are numbered. The other entries hold the code, which folds have in common too.
    tensors = [entry for entry in entries if entry.filename[-1:].isdigit()]
    return {(entry.file_size, entry.CRC) for entry in tensors if entry.file_size >= _MIN_WEIGHT_BYTES}
