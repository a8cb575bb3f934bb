"""Gives a library the folder of a remote model, so that it loads the same files as for a local one."""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import unquote, urlsplit

from ensemble_runtime.data.storage.cache import MAX_MODEL_BYTES
from ensemblectl.checking.verify.references.libraries.base import ReferenceFailedError
from ensemblectl.importing.describe.sibling_files import SiblingFiles

_MAX_JSON_BYTES = 2**28


def fetch_folder(cache: Path, cleanup: ExitStack, uri: str, names: Iterable[str]) -> Path:
    """Return the folder of a local file, or one with the named files beside a remote one, which `cleanup` removes.

    Raises:
        ReferenceFailedError: A file with settings may exist, but cannot be read.
    """
    address = urlsplit(uri)
    if address.scheme == "file":
        return Path(unquote(address.netloc + address.path)).parent
    folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="ensemble-reference-")))
    siblings = SiblingFiles(uri, cache)
    for name in names:
        sibling = siblings.fetch(name, _MAX_JSON_BYTES if name.endswith(".json") else MAX_MODEL_BYTES)
        if sibling is not None:
            _, file = sibling
            cleanup.callback(file.release)
            (folder / name).symlink_to(file.path.absolute())
        elif name.endswith("config.json") and name in siblings.unread:
            raise ReferenceFailedError(f"cannot read the {name} beside the model: {siblings.unread[name]}")
    return folder
