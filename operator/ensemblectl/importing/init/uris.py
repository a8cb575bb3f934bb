"""The URIs under which a manifest lists local files."""

from __future__ import annotations

import os
from pathlib import Path
from urllib.parse import quote


def file_uri(file: Path, folder: Path) -> str:
    """Return the URI of a file for a manifest in `folder`; it is relative unless the file is far away."""
    relative = os.path.relpath(file.absolute(), folder)
    if relative.startswith("../../../"):
        return "file://" + quote(str(file.absolute()))
    return "file://" + quote(relative if relative.startswith("../") else f"./{relative}")
