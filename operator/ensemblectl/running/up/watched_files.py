"""The local files on which an ensemble's predictions depend, and their digests, for `ensemblectl up --watch`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config import Member, ModelSource
from ensemble_runtime.config.transforms.spec import list_transform_files
from ensemble_runtime.errors import DigestMismatchError
from ensemble_runtime.util.filesystems import file_stamp
from ensemblectl.running.local.models import fetch_models

Stamp = tuple[int, ...] | None
"""The `file_stamp` of a file; None if it does not exist."""


@dataclass(frozen=True)
class _HashedSource:
    digest: str
    stamps: Mapping[Path, Stamp]
    """The files that the digest covers, as they were when they were read: the model, its weights and its modules."""

    @property
    def is_current(self) -> bool:
        """Whether no file has changed since."""
        return stat_files(self.stamps) == self.stamps


class WatchedFiles:
    """Remembers digests, so that a change of settings reads no model."""

    def __init__(self, simulated: Collection[str] = ()) -> None:
        """`simulated` names the members that load nothing. If they are pinned, their files need not exist."""
        self._simulated = simulated
        self._hashed: dict[ModelSource, _HashedSource] = {}
        self.stamps: dict[Path, Stamp] = {}
        """The files of the spec that was last hashed, as they were then."""

    def hash_sources(self, spec: EnsembleSpec) -> dict[str, str]:
        """Return the current digest of each local source by its field, such as ``members[0].prepare``.

        Raises:
            DigestMismatchError: A source differs from its `sha256`.
            EnsembleError: A file cannot be read.
        """
        sources = _list_local_sources(spec, self._simulated)
        # These apply if hashing fails. The missing file may be unknown, but its folder changes when it appears.
        files = self._list_known_files(sources.values())
        self.stamps = stat_files([*files, *(file.parent for file in files)])
        self._hash_changed(sources.values())

        hashed = {field: self._hashed[_unpin(source)] for field, source in sources.items()}
        self.stamps = {path: stamp for source in hashed.values() for path, stamp in source.stamps.items()}
        digests = {field: source.digest for field, source in hashed.items()}
        for field, source in sources.items():
            if source.sha256 not in (None, digests[field]):
                raise DigestMismatchError(
                    f"{field}.sha256: {_local_path(source)} or a file that belongs to it has changed; "
                    f"to use it, set sha256: {digests[field]}"
                )
        return digests

    def mark_seen(self, stamps: Mapping[Path, Stamp]) -> None:
        """Record that these changes were handled, even if an invalid manifest prevents hashing."""
        self.stamps = {path: stamps[path] for path in self.stamps}

    def _hash_changed(self, sources: Iterable[ModelSource]) -> None:
        unique = dict.fromkeys(map(_unpin, sources))
        changed = [source for source in unique if source not in self._hashed or not self._hashed[source].is_current]
        members = [Member(name=f"file-{index}", model=source) for index, source in enumerate(changed)]
        records = fetch_models(members)
        for member in members:
            record = records[member.name]
            stamps: dict[Path, Stamp] = {Path(path): stamp for path, stamp in record.files.items()}
            self._hashed[member.model] = _HashedSource(record.sha256, stamps)

    def _list_known_files(self, sources: Iterable[ModelSource]) -> list[Path]:
        paths: list[Path] = []
        for source in sources:
            hashed = self._hashed.get(_unpin(source))
            paths += hashed.stamps if hashed else [_local_path(source)]
        return paths


def stat_files(paths: Iterable[Path]) -> dict[Path, Stamp]:
    """Return the stamp of each file."""
    stamps: dict[Path, Stamp] = {}
    for path in paths:
        try:
            stamps[path] = file_stamp(path.stat())
        except OSError:
            stamps[path] = None
    return stamps


def _list_local_sources(spec: EnsembleSpec, simulated: Collection[str]) -> dict[str, ModelSource]:
    sources = {"combination.model": spec.combination.model}
    sources["verification"] = spec.verification.source if spec.verification else None
    sources["explanation.background"] = spec.explanation.background.source if spec.explanation else None
    sources |= list_transform_files(spec.transforms)
    for index, member in enumerate(spec.members):
        if member.name in simulated and member.model.sha256 is not None:
            continue
        sources[f"members[{index}].model"] = member.model
        sources[f"members[{index}].prepare"] = member.prepare
    return {field: source for field, source in sources.items() if source and source.uri.startswith("file://")}


def _unpin(source: ModelSource) -> ModelSource:
    return source.model_copy(update={"sha256": None})


def _local_path(source: ModelSource) -> Path:
    return Path(unquote(source.uri.removeprefix("file://")))
