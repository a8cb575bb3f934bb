"""Finds the local files that a manifest depends on, and reads them with a check of their digests."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel

from ensemble_operator.api.contradiction import Path as FieldPath
from ensemble_operator.api.document import spell
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.commands.messages.fetch import FetchedFile
from ensemble_runtime.config import Member, ModelSource
from ensemble_runtime.config.transforms.spec import TransformFile, TransformSpec
from ensemble_runtime.config.verification import Verification
from ensemble_runtime.errors import DigestMismatchError, ModelUnavailableError
from ensemble_runtime.migrations.saved_folders import OLD_SAMPLES_FIELDS
from ensemblectl.running.local.models import fetch_models

SAMPLES_FIELD = ("spec", "verification")
DATA_FIELDS = (SAMPLES_FIELD, ("spec", "explanation", "background"), *OLD_SAMPLES_FIELDS)
"""The files that contain records of the user's data."""
_BLOCK_BYTES = 2**20

Progress = Callable[["LocalFile", int], None]
"""A callback that gets a file and the number of its bytes that were sent. It gets 0 when the upload starts."""


@dataclass(frozen=True)
class LocalFile:
    """A file to upload."""

    path: Path
    name: str
    """Its name at the destination, relative to the folder of its bundle."""
    size: int
    sha256: str

    def read_verified(self, progress: Progress) -> Iterator[bytes]:
        """Yield the content. The last block is withheld if the file has changed, so that no upload can complete.

        Raises:
            DigestMismatchError: The file has changed since it was hashed.
        """
        hasher = hashlib.sha256()
        pending = b""
        sent = 0
        progress(self, 0)
        for block in _read_blocks(self.path):
            if sent + len(pending) + len(block) > self.size:
                raise _changed_error(self.path)
            if pending:
                yield pending
                sent += len(pending)
                progress(self, sent)
            hasher.update(block)
            pending = block
        if hasher.hexdigest() != self.sha256:
            raise _changed_error(self.path)
        yield pending


@dataclass(frozen=True)
class Bundle:
    """The files that one digest of a manifest covers: the named file, and then its external weights or modules."""

    sha256: str
    files: tuple[LocalFile, ...]


def find_sources(value: object, field: FieldPath = ("spec",)) -> Iterator[tuple[FieldPath, ModelSource]]:
    """Yield each file that a spec names, local or remote, with the path of its field."""
    if isinstance(value, ModelSource):
        yield field, value
    elif isinstance(value, TransformFile | Verification):
        yield field, value.source
    elif isinstance(value, TransformSpec):
        yield from find_sources(value.sources, (*field, "files"))
    elif isinstance(value, BaseModel):
        for name, info in type(value).model_fields.items():
            yield from find_sources(getattr(value, name), (*field, info.alias or name))
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from find_sources(item, (*field, key))
    elif isinstance(value, tuple | list):
        for index, item in enumerate(value):
            yield from find_sources(item, (*field, index))


def collect_bundles(spec: EnsembleSpec) -> dict[FieldPath, Bundle]:
    """Hash the local files of an ensemble, and return them by field. No model is loaded.

    Raises:
        DigestMismatchError: A file differs from the manifest's `sha256`.
        EnsembleError: A file cannot be read.
    """
    sources = {field: source for field, source in find_sources(spec) if source.uri.startswith("file://")}
    members = {
        field: Member(name=f"file-{index}", model=source.model_copy(update={"sha256": None}))
        for index, (field, source) in enumerate(sources.items())
    }
    records = fetch_models(list(members.values()))

    bundles = {}
    for field, source in sources.items():
        record = records[members[field].name]
        if source.sha256 not in (None, record.sha256):
            command = "verify --write" if field == SAMPLES_FIELD else "init"
            raise DigestMismatchError(
                f"{spell(field)}.sha256: {record.path} or a file that belongs to it has changed; "
                f"run `ensemblectl {command}` again, or set sha256: {record.sha256}"
            )
        bundles[field] = _build_bundle(record)
    return bundles


def _build_bundle(record: FetchedFile) -> Bundle:
    # This name becomes part of a URI. The others must stay as they are, because the model refers to them.
    main_name = re.sub(r"[^A-Za-z0-9._-]", "_", record.path.name)
    if len(record.files) == 1:
        return Bundle(record.sha256, (LocalFile(record.path, main_name, record.size, record.sha256),))

    files = []
    bundle_hasher = hashlib.sha256()
    for path in map(Path, record.files):
        hasher = hashlib.sha256()
        size = 0
        for block in _read_blocks(path):
            hasher.update(block)
            bundle_hasher.update(block)
            size += len(block)
        name = main_name if path == record.path else path.relative_to(record.path.parent).as_posix()
        files.append(LocalFile(path, name, size, hasher.hexdigest()))
    if bundle_hasher.hexdigest() != record.sha256:
        raise _changed_error(record.path)
    return Bundle(record.sha256, tuple(files))


def _read_blocks(path: Path) -> Iterator[bytes]:
    try:
        with path.open("rb") as file:
            while block := file.read(_BLOCK_BYTES):
                yield block
    except OSError as error:
        raise ModelUnavailableError(f"{path}: {error.strerror}; restore the file, and push again") from error


def _changed_error(path: Path) -> DigestMismatchError:
    return DigestMismatchError(f"{path}: changed during the push; wait until it is written, and push again")
