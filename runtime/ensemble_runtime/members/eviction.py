"""Keeps the model cache within a size: evicts the least recently used files, never one in use.

The cache may be shared by all pods of a node. A process that uses a file holds a shared lock on it (`_acquire_lease`), which the
kernel releases with the process; a file is deleted only under an exclusive lock.
"""

from __future__ import annotations

import fcntl
import logging
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from io import BufferedReader
from pathlib import Path

from ensemble_runtime.members.side_files import EXTERNAL_DATA_SUFFIX

_PARTIAL_PREFIX = "fetch-"
"""Files of this prefix are still being fetched, or were when their process died."""
_LOCK_SUFFIX = ".lock"

logger = logging.getLogger(__name__)


def _acquire_lease(path: Path) -> BufferedReader | None:
    """Open a cached file so that it stays until this is closed; None where it is missing or about to go."""
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return None
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        file.close()
        return None
    if os.fstat(file.fileno()).st_nlink == 0:  # it went between the two calls
        file.close()
        return None
    return file


def trim_cache(cache: Path, max_bytes: int) -> int:
    """Evict files until the rest fits, or all that is left is in use.

    Args:
        cache: Folder of the cache.
        max_bytes: What its files may take together.

    Returns:
        Bytes that they take now.
    """
    if not cache.is_dir():
        return 0
    with (cache / f"trim{_LOCK_SUFFIX}").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # two at once would evict more than it takes
        entries = sorted(_list_entries(cache), key=lambda entry: entry.used)
        total = sum(entry.size for entry in entries)
        for entry in entries:
            if total <= max_bytes:
                break
            if _try_evict(entry.path):
                total -= entry.size
                logger.info("evicted a model", extra={"path": str(entry.path), "bytes": entry.size})
    if total > max_bytes:
        logger.warning("the models in use exceed the cache", extra={"bytes": total, "limit": max_bytes})
    return total


@dataclass(frozen=True, slots=True)
class _CacheEntry:
    path: Path
    size: int
    used: float


def _list_entries(cache: Path) -> Iterator[_CacheEntry]:
    for path in (*cache.glob("sha256/??/*"), *cache.glob(f"{_PARTIAL_PREFIX}*")):
        if path.suffix in (_LOCK_SUFFIX, EXTERNAL_DATA_SUFFIX):
            continue
        try:
            status = path.stat()
            beside = sum(file.stat().st_size for file in _side_folder(path).rglob("*") if file.is_file())
        except FileNotFoundError:
            continue
        yield _CacheEntry(path, status.st_size + beside, status.st_mtime)


def _side_folder(path: Path) -> Path:
    """The folder of an entry's side files."""
    return path.with_name(path.name + EXTERNAL_DATA_SUFFIX)


def _try_evict(path: Path) -> bool:
    try:
        file = path.open("rb+")  # network file systems lock exclusively only what is open for writing
    except OSError:
        return False
    with file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not os.path.samestat(os.fstat(file.fileno()), path.stat()):  # another file has taken its place
                return False
            path.unlink()
            shutil.rmtree(_side_folder(path), ignore_errors=True)
        except OSError:
            return False
    return True
