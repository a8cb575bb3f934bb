"""Reads manifest and profile files, and edits a manifest atomically."""

from __future__ import annotations

import codecs
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest, load_manifest, load_profiles
from ensemble_operator.api.profile import ModelProfile
from ensemble_runtime.errors import DataError, ManifestError

GENERATED = ".generated.json"
"""In a folder from `save`: the manifest without the user's settings, from which the next `save` recognizes them."""

_UTF16_BOMS = {codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}  # PowerShell's `>` writes UTF-16


def read_manifest(file: Path, *, to_evaluate: bool = False) -> Manifest:
    """Read and validate a manifest.

    Raises:
        ManifestError: The file is unreadable or invalid.
    """
    text, _ = read_text(file)
    return load_manifest(text, folder=str(file.resolve().parent), source=str(file), to_evaluate=to_evaluate)


def read_profiles(file: Path) -> tuple[ModelProfile, ...]:
    """Read and validate a file of ModelProfiles.

    Raises:
        ManifestError: The file is unreadable or invalid.
    """
    text, _ = read_text(file)
    return load_profiles(text, source=str(file))


def read_text(file: Path) -> tuple[str, str]:
    """Return a file's text, with its BOM and line endings intact, and its encoding.

    Raises:
        ManifestError: The file is unreadable, or is neither UTF-8 nor UTF-16.
    """
    try:
        raw = file.read_bytes()
        encoding = _UTF16_BOMS.get(raw[:2], "utf-8")
        return raw.decode(encoding), encoding
    except OSError as error:
        raise ManifestError(f"{file}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise ManifestError(f"{file}: invalid UTF-8 at byte {error.start}; save the file as UTF-8") from error


def edit_manifest(
    file: Path, edit: Callable[[str], str], is_applied: Callable[[EnsembleSpec], bool], remedy: str
) -> None:
    """Edit a manifest atomically, keeping its encoding and mode, and following symbolic links.

    Args:
        edit: Returns the new text for the old one.
        is_applied: Checks the spec that the new text declares.
        remedy: Explains how to make the edit by hand.

    Raises:
        DataError: The edit had another effect, or the write failed; the file is unchanged.
    """
    old, encoding = read_text(file)
    text, target = edit(old), file.resolve()
    try:
        spec = load_manifest(text, folder=str(target.parent), to_evaluate=True).ensemble.spec
    except ManifestError:  # for example, the edit replaced an anchor
        spec = None
    if spec is None or not is_applied(spec):
        raise DataError(f"{file}: cannot edit this YAML automatically; {remedy}")
    try:
        with tempfile.TemporaryDirectory(dir=target.parent, prefix=f".{file.name}.") as folder:
            new = Path(folder, target.name)
            new.write_bytes(text.encode(encoding))
            shutil.copymode(target, new)
            new.replace(target)
    except OSError as error:
        raise DataError(f"{file}: {error.strerror}") from error
