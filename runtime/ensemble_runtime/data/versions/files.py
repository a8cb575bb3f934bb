"""Reads the versions that pickles and skops files record, without loading them.

The bytes are searched and not parsed, because joblib writes raw arrays between a pickle's instructions.
"""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import islice
from pathlib import Path

from ensemble_runtime.config.pins import (
    CLOUDPICKLE,
    MAX_PINS,
    SCIKIT_LEARN,
    XGBOOST,
    Pins,
    make_pins,
    select_required,
    to_versions,
)
from ensemble_runtime.data.saved_objects import READ_ERRORS, read_chunks
from ensemble_runtime.data.versions.xgboost_files import UBJSON_VERSION

_MAX_CHUNKS = 4096
_OVERLAP_BYTES = 512
"""More than the longest match, so that one across two chunks is found."""


_PICKLED_SKLEARN = re.compile(
    rb"""_sklearn_version
    (?: \x94 | q. | r.{4} | \np\d+\n )       # the key is memoized
    (?: \x95.{8} )?                          # a new frame may begin
    (?: \x8c. | X.\0\0\0 | V )               # the header of a string
    ( \d+\.\d+ (?: \.\d+ )? (?: rc\d | \.post\d | \.dev\d )? )
    [\x94qr\n+]""",
    re.DOTALL | re.VERBOSE,
)
_SKOPS_SKLEARN = re.compile(rb'"_sklearn_version":\s*\{[^{}]{0,400}"content":\s*"\\"([\w.]+)', re.DOTALL)
_PICKLED_CODE = b"cloudpickle.cloudpickle"


def read_file_versions(path: Path, declared: Pins = ()) -> Pins:
    """Return the pins that a file records. A file in any other format, or a damaged one, has none.

    Args:
        declared: The pins from metadata beside the file, which the file's own replace.
    """
    recorded: dict[str, str] = {}
    has_code = False
    window = b""
    with suppress(*READ_ERRORS):  # loading the file reports the error
        for chunk in islice(read_chunks(path), _MAX_CHUNKS):
            window = window[-_OVERLAP_BYTES:] + chunk
            recorded = _search_versions(window) | recorded
            has_code = has_code or _PICKLED_CODE in window

    versions = to_versions(declared) | recorded
    if not has_code:
        # MLflow saves every estimator with cloudpickle, but only bytecode ties a file to its version of Python.
        versions.pop(CLOUDPICKLE, None)
    pins = make_pins(versions)
    by_priority = dict.fromkeys((*select_required(pins), *pins))
    return tuple(sorted(islice(by_priority, MAX_PINS)))


def read_model_versions(trained_with: Pins | None, path: Path | None) -> Pins:
    """Return the pins of a manifest and of its file. Both count, because either may have changed since `init`."""
    in_file = () if path is None else read_file_versions(path)
    return tuple(sorted({*(trained_with or ()), *in_file}))


def _search_versions(content: bytes) -> dict[str, str]:
    versions = {}
    if match := _PICKLED_SKLEARN.search(content) or _SKOPS_SKLEARN.search(content):
        versions[SCIKIT_LEARN] = match[1].decode()
    if match := UBJSON_VERSION.search(content):
        versions[XGBOOST] = ".".join(str(ord(number)) for number in match.groups())
    return versions
