"""HTML pages that commands write beside what they print."""

from __future__ import annotations

import os
from pathlib import Path

from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.output import note


def check_html_path(file: Path | None) -> Path | None:
    """A page's place, looked at before the work.

    Raises:
        DataError: Nothing can be written there.
    """
    if file is not None:
        if not file.parent.is_dir():
            raise DataError(f"--html: there is no folder {file.parent}")
        if file.is_dir() or not os.access(file if file.exists() else file.parent, os.W_OK):
            raise DataError(f"--html: {file} cannot be written")
    return file


def save_html(file: Path, text: str) -> None:
    """Write a page.

    Raises:
        DataError: It cannot be written.
    """
    try:
        file.write_text(text, encoding="utf-8")
    except OSError as error:
        raise DataError(f"{file}: {error.strerror}") from error
    note(f"wrote {file}")
