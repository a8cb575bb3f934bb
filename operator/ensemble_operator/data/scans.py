"""Groups NIfTI files into cases by nnU-Net's file names: `CASE_0000.nii.gz` is the first channel of `CASE`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from ensemble_operator.messages import format_names, warn
from ensemble_runtime.config.nnunet import FILE_ENDINGS
from ensemble_runtime.errors import DataError

_CHANNEL = re.compile(r"(?P<case>.+)_(?P<channel>\d{4})")

Cases = dict[str, tuple[Path, ...]]
"""The files of each case, in the order of the channels."""


def strip_ending(name: str) -> str | None:
    """Return a NIfTI file's name without its ending, or None for any other file."""
    return next((name.removesuffix(ending) for ending in FILE_ENDINGS if name.endswith(ending)), None)


def group_cases(names: Iterable[str], channels: int) -> dict[str, tuple[str, ...]]:
    """Return the names of each case's NIfTI files. With one channel, the suffix `_0000` is optional.

    Raises:
        DataError: A case lacks a channel, has too many, or has one twice.
    """
    cases: dict[str, dict[int, str]] = {}
    for name in names:
        stem = strip_ending(name) or name
        match = _CHANNEL.fullmatch(stem)
        case = match["case"] if match else stem
        channel = int(match["channel"]) if match else 0
        files = cases.setdefault(case, {})
        if channel in files:
            raise DataError(f"--data: {files[channel]} and {name} are the same channel of one case; remove one")
        files[channel] = name

    for case, files in cases.items():
        if sorted(files) != list(range(channels)):
            expected = format_names(f"{case}_{channel:04}" for channel in range(channels))
            raise DataError(
                f"--data: got {format_names(sorted(files.values()))}, expected one file for each of the model's "
                f"channels: {expected}; add or rename the files"
            )
    return {case: tuple(files[channel] for channel in range(channels)) for case, files in cases.items()}


def list_cases(path: Path, channels: int) -> Cases:
    """Return the cases of a folder, or the case of one file.

    Raises:
        DataError: There is no NIfTI file, or the files do not form cases.
    """
    try:
        entries = [path] if path.is_file() else sorted(path.iterdir())
    except OSError as error:
        raise DataError(f"--data: {path}: {error.strerror}") from error
    visible = [entry for entry in entries if not entry.name.startswith(".")]
    files = {entry.name: entry for entry in visible if strip_ending(entry.name)}
    if not files:
        raise DataError(f"--data: {path}: got no NIfTI file, expected scans such as CASE_0000.nii.gz")
    skipped = [entry.name for entry in visible if entry.name not in files]
    if skipped:
        warn(f"{path}: reading the NIfTI files, and skipping {format_names(skipped)}")
    return {case: tuple(files[name] for name in names) for case, names in group_cases(files, channels).items()}


def find_masks(folder: Path, cases: Iterable[str], option: str) -> dict[str, Path]:
    """Return the mask of each case, which is named `CASE.nii.gz` or `CASE.nii`.

    Raises:
        DataError: A case has none. The message names `option`.
    """
    masks = {}
    for case in cases:
        candidates = [folder / f"{case}{ending}" for ending in FILE_ENDINGS]
        found = [path for path in candidates if path.is_file()]
        if not found:
            raise DataError(f"{option}: {candidates[0]} is missing; expected a folder with a mask for each case")
        masks[case] = found[0]
    return masks
