"""Uploads files to S3, Google Cloud Storage and Azure Blob Storage, as ``PREFIX/SHA256/NAME``."""

from __future__ import annotations

import contextlib

from ensemble_runtime.errors import DigestMismatchError
from ensemble_runtime.util.filesystems import StorageError, resolve_filesystem, storage_errors
from ensemblectl.cluster.push.files import Bundle, LocalFile, Progress

_PART_BYTES = 32 * 2**20
"""S3 accepts 10,000 parts, which then hold the largest model that the runtime downloads."""


class Bucket:
    """A folder of an object store, accessed with the credentials of the environment."""

    def __init__(self, uri: str) -> None:
        self._uri = uri
        with storage_errors(uri):
            self._filesystem, prefix = resolve_filesystem(uri)
        self._prefix = prefix.rstrip("/")

    def store(self, bundle: Bundle, progress: Progress) -> str:
        """Upload the files that are missing, and return the URI of the main one."""
        with storage_errors(self._uri):
            for file in reversed(bundle.files):  # a model appears only after its weights
                key = f"{bundle.sha256}/{file.name}"
                if not self._has_file(key, file):
                    self._upload(key, file, progress)
        return f"{self._uri}/{bundle.sha256}/{bundle.files[0].name}"

    def _has_file(self, key: str, file: LocalFile) -> bool:
        try:
            size = self._filesystem.size(f"{self._prefix}/{key}")
        except FileNotFoundError:
            return False
        except PermissionError as error:  # without s3:ListBucket, S3 also returns 403 for a missing object
            raise StorageError(
                f"{self._uri}: access denied; check the credentials, and their permissions to list, read and write"
            ) from error
        if size != file.size:
            raise DigestMismatchError(
                f"{self._uri}/{key}: got {size} bytes, expected {file.size}; delete the damaged object, and push again"
            )
        return True

    def _upload(self, key: str, file: LocalFile, progress: Progress) -> None:
        remote = self._filesystem.open(f"{self._prefix}/{key}", "wb", block_size=_PART_BYTES)
        try:
            for block in file.read_verified(progress):
                remote.write(block)
            remote.close()
        except BaseException:
            # fsspec commits what was written so far when a file is closed, also by `with` or the garbage collector.
            remote.closed = True
            with contextlib.suppress(Exception):  # the first error is the one to report
                remote.discard()
            raise
