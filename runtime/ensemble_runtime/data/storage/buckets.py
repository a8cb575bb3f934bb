"""Lists the files of a folder or a glob in an object store."""

from __future__ import annotations

import contextlib
import re
from dataclasses import dataclass
from typing import Any

from ensemble_runtime.config.formats import MAGIC_BYTES
from ensemble_runtime.errors import ModelUnavailableError
from ensemble_runtime.util.filesystems import StorageError, redact_uri, resolve_filesystem, storage_errors

MAX_FILES = 2000
_WILDCARD = re.compile(r"[*?[]")


@dataclass(frozen=True)
class BucketFolder:
    """Selected files under a folder."""

    uri: str
    sizes: dict[str, int]
    """By name, relative to the folder."""
    matches: frozenset[str]
    """The files that a glob matches themselves, and not through one of their folders."""
    filesystem: Any
    path: str

    def read_header(self, name: str) -> bytes:
        """Return the bytes by which a file's format is recognized."""
        if not self.sizes[name]:  # an empty object has no valid range
            return b""
        with storage_errors(f"{self.uri}/{name}"):
            return bytes(self.filesystem.cat_file(f"{self.path}/{name}", start=0, end=MAGIC_BYTES))


def list_bucket(uri: str) -> BucketFolder | None:
    """List a folder with its subfolders, or the matches of a glob. Return None if the URI may name a single file.

    Raises:
        ModelUnavailableError: The store rejects the listing, or there are no files or too many.
    """
    is_listing = uri.endswith("/") or "*" in uri
    try:
        with storage_errors(uri):
            folder = _list_with_credentials(uri)
    except StorageError as error:
        if is_listing:
            raise ModelUnavailableError(str(error)) from error
        return None  # a download needs no permission to list, and reports its own errors
    if folder is None or not (folder.sizes or is_listing):
        return None
    if not 0 < len(folder.sizes) <= MAX_FILES:
        raise ModelUnavailableError(
            f"{redact_uri(uri)}: got {len(folder.sizes)} files, expected 1 to {MAX_FILES}; check the folder or the glob"
        )
    return folder


def _list_with_credentials(uri: str) -> BucketFolder | None:
    """List with the environment's credentials, or anonymously if there are none."""
    try:
        return _list_files(uri)
    except Exception as error:
        if type(error).__name__ != "NoCredentialsError":  # from botocore, which is installed only for s3://
            raise
    return _list_files(uri, anon=True)


def _list_files(uri: str, **options: bool) -> BucketFolder | None:
    wildcard = _WILDCARD.search(uri)
    root = uri[: wildcard.start()].rpartition("/")[0] if wildcard else uri.rstrip("/")
    if "://" not in root:
        raise ModelUnavailableError(f"{redact_uri(uri)}: expected the name of a bucket, without wildcards")
    filesystem, path = resolve_filesystem(root, "a path", **options)
    path = path.rstrip("/")
    pattern = path + uri.removeprefix(root).rstrip("/")
    with contextlib.suppress(FileNotFoundError):
        if not uri.endswith("/") and filesystem.info(pattern)["type"] == "file":
            return None

    matches = filesystem.glob(pattern, detail=True) if wildcard else {path: {"type": "directory"}}
    entries: dict[str, Any] = {}
    for key, entry in matches.items():
        if entry["type"] == "directory":
            entries |= filesystem.find(key, detail=True)
        elif not uri.endswith("/"):
            entries[key] = entry

    sizes: dict[str, int] = {}
    for key, entry in entries.items():
        is_file = entry["type"] == "file" and not key.endswith("/")  # web consoles store a marker for each folder
        if is_file and key.startswith(f"{path}/"):
            sizes[key.removeprefix(f"{path}/")] = entry["size"]
    return BucketFolder(root, sizes, frozenset(key.removeprefix(f"{path}/") for key in matches), filesystem, path)
