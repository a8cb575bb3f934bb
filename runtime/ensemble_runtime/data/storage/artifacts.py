"""A bounded cache of what engines derive from a model: compiled graphs, and the result of autotuning.

An entry is named by the model's digest, the device type, the CPU and the library versions, so it is never stale. It is
written by an atomic rename and ends with a checksum. The cache only saves time: an entry that is missing, damaged or
cannot be written is computed again.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import logging
import mmap
import os
import secrets
import shutil
import zlib
from functools import cache, cached_property
from importlib import metadata
from pathlib import Path

from ensemble_runtime.data.storage.cache import ARTIFACT_FOLDER, get_model_digest, trim_cache

logger = logging.getLogger(__name__)

FOLDER_VARIABLE, LIMIT_VARIABLE = "ENSEMBLES_ENGINE_CACHE", "ENSEMBLES_ENGINE_CACHE_MIB"
_DEFAULT_LIMIT_MIB = 4096
_MIN_FREE_BYTES = 2**30
_CHECKSUM_BYTES = 4
_LIBRARIES = (
    *("ensemblectl", "onnx", "onnxruntime", "onnxruntime-gpu", "onnxscript", "openvino", "torch"),
    *("catboost", "lightgbm", "scikit-learn", "xgboost", "xgboost-cpu"),
)
_CPU_FIELDS = ("model name", "flags", "CPU part", "Features")


def enable_artifact_cache(model_cache: Path) -> None:
    """Keep the artifacts of this process and its children in the model cache, unless the user chose a folder."""
    os.environ.setdefault(FOLDER_VARIABLE, str(model_cache.absolute() / ARTIFACT_FOLDER))


class ArtifactCache:
    """The cached artifacts of one model file. It stores nothing unless `FOLDER_VARIABLE` is set."""

    def __init__(self, model: Path | None = None, context: str = "") -> None:
        """`context` describes everything else that the artifacts depend on, such as the device type and precision."""
        folder, limit = os.environ.get(FOLDER_VARIABLE), os.environ.get(LIMIT_VARIABLE, str(_DEFAULT_LIMIT_MIB))
        if not limit.isdecimal():
            logger.warning("%s: got %r, expected a number of MiB; nothing is cached", LIMIT_VARIABLE, limit[:40])
        self._model, self._context, self._max_bytes = model, context, int(limit) << 20 if limit.isdecimal() else 0
        self._root = Path(folder) if folder and self._max_bytes and model and model.is_file() else None

    def read(self, name: str) -> memoryview | None:
        """Map an artifact into memory, or return None. It is not evicted while the view or a copy of it exists."""
        if self._root is None:
            return None
        try:
            path = self._locate(name)
            with path.open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # the mapping inherits the lock
                view = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
        except (OSError, ValueError):  # missing, unreadable or empty
            return None
        if view[-_CHECKSUM_BYTES:] != _checksum(view[:-_CHECKSUM_BYTES], path):
            logger.warning("ignoring the damaged cache entry %s", path)
            with contextlib.suppress(OSError):  # nothing may write this entry again, so it would stay damaged
                path.unlink()
            return None
        with contextlib.suppress(OSError):  # a read-only cache
            os.utime(path)
        return view[:-_CHECKSUM_BYTES]

    def write(self, name: str, content: bytes | memoryview) -> None:
        """Store an artifact if it fits, and evict the least recently used ones."""
        if self._root is None or len(content) > self._max_bytes:
            return
        try:
            path = self._locate(name)
            path.parent.mkdir(parents=True, exist_ok=True)
            rest, free = self._max_bytes - len(content), shutil.disk_usage(path.parent).free - len(content)
            if free < _MIN_FREE_BYTES or trim_cache(self._root, rest) > rest:
                return
            partial = path.with_name(f"partial-{secrets.token_hex(8)}")  # evicted like an entry if this process dies
            try:
                with partial.open("xb") as file:
                    file.writelines((content, _checksum(content, path)))
                partial.rename(path)
            finally:
                partial.unlink(missing_ok=True)
        except OSError as error:
            logger.info("cannot write to the engine cache: %s", error)

    @property
    def is_enabled(self) -> bool:
        """Whether `write` may store anything."""
        return self._root is not None

    def compute_key(self, name: str) -> str:
        """Return the hash of an artifact's name and of all that it depends on. This requires `is_enabled`."""
        return hashlib.sha256("\n".join((self._digest, self._context, _describe_machine(), name)).encode()).hexdigest()

    def _locate(self, name: str) -> Path:
        assert self._root is not None
        key = self.compute_key(name)
        return self._root / "sha256" / key[:2] / key[2:]

    @cached_property
    def _digest(self) -> str:
        assert self._model is not None
        return get_model_digest(self._model)


def unmap_pages(artifact: memoryview) -> None:
    """Remove the pages of a result of `read` from this process's memory. Nothing may have written to them.

    The view stays valid: the kernel maps its pages again when they are read.
    """
    assert isinstance(artifact.obj, mmap.mmap)
    artifact.obj.madvise(mmap.MADV_DONTNEED)


def _checksum(content: bytes | memoryview, path: Path) -> bytes:
    """Return a checksum that also covers the entry's name, so that a misplaced entry counts as damaged."""
    return zlib.crc32(content, zlib.crc32(path.name.encode())).to_bytes(_CHECKSUM_BYTES)


@cache
def _describe_machine() -> str:
    """Return the CPU model, its instruction sets and the library versions."""
    first_cpu = Path("/proc/cpuinfo").read_text().partition("\n\n")[0]
    parts = [line for line in first_cpu.splitlines() if line.startswith(_CPU_FIELDS)]
    for library in _LIBRARIES:
        with contextlib.suppress(metadata.PackageNotFoundError):
            parts.append(f"{library} {metadata.version(library)}")
    return "\n".join(parts)
