"""Reads manifest and profile files, and replaces a manifest atomically."""

from __future__ import annotations

import codecs
import shutil
import tempfile
from pathlib import Path

from ensemble_operator.api.manifest import Manifest, load_manifest, load_profiles
from ensemble_operator.api.profile import ModelProfile
from ensemble_operator.cli.command_errors import DataError
from ensemble_runtime.errors import ManifestError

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


def replace_content(file: Path, content: bytes) -> None:
    """Replace a file's content atomically, keeping its mode and following symbolic links.

    Raises:
        DataError: The write failed; the file is unchanged.
    """
    target = file.resolve()
    try:
        with tempfile.TemporaryDirectory(dir=target.parent, prefix=f".{file.name}.") as folder:
            new = Path(folder, target.name)
            new.write_bytes(content)
            shutil.copymode(target, new)
            new.replace(target)
    except OSError as error:
        raise DataError(f"{file}: {error.strerror}") from error
