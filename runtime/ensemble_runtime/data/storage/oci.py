"""Reads files from OCI artifacts, as ORAS, KitOps and ModelPack write them: ``oci://HOST/REPOSITORY:TAG/FILE``.

A pinned manifest and every layer are verified against their digests. Credentials come from a Docker configuration, in
which each entry names its host, and are sent to no other host.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass, replace
from functools import partial
from http import HTTPStatus
from pathlib import PurePosixPath
from typing import IO, Any

from ensemble_runtime.config.formats import MAGIC_BYTES
from ensemble_runtime.data.storage.archives import ArchivedFile, read_archive
from ensemble_runtime.data.storage.download import (
    HttpFile,
    Readable,
    RejectedDownloadError,
    open_http,
    read_document,
    redact_uri,
)
from ensemble_runtime.data.storage.oci_auth import FORM_HEADERS, Authenticator, TokenError, TokenRequest
from ensemble_runtime.errors import DigestMismatchError, ModelUnavailableError
from ensemble_runtime.util.registry_logins import REPOSITORY_PATTERN, is_plain_http, resolve_host

_DIGEST = r"sha256:[0-9a-f]{64}"
_URI = re.compile(
    rf"{REPOSITORY_PATTERN}(?=[:@])(:(?P<tag>\w[\w.-]{{0,127}}))?(@(?P<digest>{_DIGEST}))?(/(?P<file>.+))?"
)
_MANIFEST_TYPES = (
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
_NAME_ANNOTATIONS = ("org.opencontainers.image.title", "org.cncf.model.filepath")
_MODEL_ARCHIVE = re.compile(r"application/vnd\.(kitops\.modelkit|cncf\.model)\.(?P<role>[\w.]+)\.v1\.tar(\+\w+)?")
_UNUSED_ROLES = ("dataset", "doc", "docs")
_PACKED_FOLDER = "io.deis.oras.content.unpack"
_ARCHIVE_LISTINGS: dict[str, dict[str, bytes]] = {}
"""The names and first bytes of the files in the archives that this process has listed, by digest."""

FileConsumer = Callable[[Readable, int | None], None]
"""Gets a file and its size, if that is known."""
BlobCache = Callable[[str, Callable[[FileConsumer], None]], IO[bytes]]
"""Opens the verified local copy of the blob with a SHA-256 digest. It calls the function to download a missing one."""


@dataclass(frozen=True, slots=True)
class Layer:
    """A file of an artifact, or an archive of files."""

    name: str
    """Empty if the manifest does not name it."""
    digest: str
    size: int
    archive_type: str | None = None
    """The media type, if the layer is an archive."""

    def may_hold(self, file: str | None) -> bool:
        """Return whether the layer is an archive in which a file has to be searched."""
        if self.archive_type is None:
            return False
        if self.digest in _ARCHIVE_LISTINGS:
            return file in _ARCHIVE_LISTINGS[self.digest]
        return PurePosixPath(file or "").is_relative_to(self.name)


class Artifact:
    """The manifest of an artifact, and a session with its registry."""

    def __init__(self, uri: str, open_cached: BlobCache) -> None:
        """Download the manifest. Archives are read through `open_cached`, so that each is downloaded once.

        Raises:
            ModelUnavailableError: The URI or the manifest is invalid, or the registry rejects the request.
            DigestMismatchError: The manifest does not have the digest in the URI.
            OSError: A network error.
        """
        self._where = redact_uri(uri)
        self._open_cached = open_cached
        if (parts := _URI.fullmatch(uri)) is None:
            raise self._error("expected oci://HOST/REPOSITORY:TAG/FILE or oci://HOST/REPOSITORY@sha256:DIGEST/FILE")
        self._host, repository = resolve_host(parts["host"]), parts["repository"]
        self._origin = f"{'http' if is_plain_http(self._host) else 'https'}://{self._host}"
        self._repository, self._authorization = repository, ""
        self._authenticator = Authenticator(self._host, repository, self._send_token_request, for_push=False)
        self._login_remedy = f"check the repository, and the entry for {parts['host']} in the Docker configuration"
        self.file: str | None = parts["file"]
        """The file that the URI names, if any."""
        with self._open(f"manifests/{parts['digest'] or parts['tag']}", Accept=", ".join(_MANIFEST_TYPES)) as file:
            manifest = read_document(file, self._where)
        digest = f"sha256:{hashlib.sha256(manifest).hexdigest()}"
        if parts["digest"] not in (None, digest):
            raise DigestMismatchError(f"model {self._where}: the registry returned the manifest {digest} instead")
        self.pinned_uri = f"oci://{parts['host']}/{repository}@{digest}"
        """The URI of this version of the artifact, without a file."""
        self.layers = self._parse_layers(manifest)

    def _parse_layers(self, manifest: bytes) -> list[Layer]:
        try:
            layers = [_parse_layer(descriptor) for descriptor in json.loads(manifest).get("layers", ())]
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            raise self._error("the response is not an OCI manifest with SHA-256 digests; check the host") from None
        usable = [layer for layer in layers if layer is not None]
        if not usable:
            raise self._error("an image or index; expected an artifact from `oras push`, KitOps or ModelPack")
        return usable

    def list_files(self) -> list[str]:
        """Return the names of all files. This downloads the layers that are archives.

        Raises:
            ModelUnavailableError: An archive is invalid or exceeds a limit.
            DigestMismatchError: An archive is damaged.
        """
        names = []
        for layer in self.layers:
            if layer.archive_type is None:
                names.append(layer.name)
            else:
                names += self._list_archive(layer)
        return names

    def read_header(self, name: str) -> bytes:
        """Return the unverified first bytes of one of `list_files`, by which its format is recognized."""
        for layer in self.layers:
            if layer.archive_type is None and layer.name == name:
                with self._open(f"blobs/{layer.digest}") as blob:
                    return blob.read(MAGIC_BYTES)
            if layer.may_hold(name):
                return self._list_archive(layer)[name]
        return b""

    def read_file(self, consume: FileConsumer) -> None:
        """Pass the file that the URI names, or the only one, and its size to `consume`.

        Its content is verified only once this method has returned.

        Raises:
            ModelUnavailableError: There is no such file, or there are several.
            DigestMismatchError: Its layer is damaged.
        """
        names = self.list_files() if self.file is None else [self.file]
        if len(names) != 1:
            raise self._selection_error()
        plain = [layer for layer in self.layers if layer.archive_type is None and layer.name == names[0]]
        if len(plain) > 1:
            raise self._selection_error()
        if plain:
            self._read_blob(plain[0], consume)
            return
        # Metadata is usually in small layers, so this order rarely downloads the weights to find it.
        for layer in sorted(self.layers, key=lambda layer: layer.size):
            if layer.may_hold(names[0]) and names[0] in self._list_archive(layer):
                with contextlib.closing(self._read_archive(layer)) as files:
                    file = next(file for file in files if file.name == names[0])
                    consume(file, file.size)
                return
        raise self._selection_error() from FileNotFoundError()

    def _read_blob(self, layer: Layer, consume: FileConsumer) -> None:
        with self._open(f"blobs/{layer.digest}") as blob:
            consume(_VerifiedReader(blob, layer, self._where), layer.size)

    def _list_archive(self, layer: Layer) -> dict[str, bytes]:
        """Check a whole archive against the limits, and return the first bytes of each of its files."""
        if layer.digest not in _ARCHIVE_LISTINGS:
            _ARCHIVE_LISTINGS[layer.digest] = {file.name: file.read(MAGIC_BYTES) for file in self._read_archive(layer)}
        return _ARCHIVE_LISTINGS[layer.digest]

    def _read_archive(self, layer: Layer) -> Generator[ArchivedFile, None, None]:
        if str(layer.archive_type).endswith("+zstd"):
            raise self._error("a layer is compressed with zstd; pack it with gzip or without compression")
        with self._open_cached(layer.digest.removeprefix("sha256:"), partial(self._read_blob, layer)) as archive:
            yield from read_archive(archive, layer.size, self._where, is_gzip="gzip" in str(layer.archive_type))

    def _selection_error(self) -> ModelUnavailableError:
        names = [name for layer in self.layers for name in _ARCHIVE_LISTINGS.get(layer.digest, [layer.name])]
        listed = ", ".join(repr(name[:100]) for name in names[:12])
        return self._error(f"the artifact holds {listed}; end the URI with /FILE")

    @contextlib.contextmanager
    def _open(self, path: str, **headers: str) -> Iterator[HttpFile]:
        """Request a path of the repository, and authenticate if the registry demands it."""
        url = f"{self._origin}/v2/{self._repository}/{path}"
        with contextlib.ExitStack() as stack:
            try:
                try:
                    file = stack.enter_context(open_http(url, self._authorization, headers, self._where))
                except RejectedDownloadError as error:
                    if error.status != HTTPStatus.UNAUTHORIZED:
                        raise
                    self._authorization = self._authenticate(error.challenge)
                    file = stack.enter_context(open_http(url, self._authorization, headers, self._where))
            except RejectedDownloadError as error:
                raise self._explain_rejection(error) from None
            file.authenticate = self._authenticate
            yield file

    def _authenticate(self, challenge: str) -> str:
        try:
            return self._authenticator.authorize(challenge)
        except TokenError as error:
            raise self._error(str(error)) from None

    def _send_token_request(self, request: TokenRequest) -> bytes:
        headers = FORM_HEADERS if request.form else {}
        with open_http(request.url, request.authorization, headers, self._where, request.form) as file:
            return read_document(file, self._where)

    def _explain_rejection(self, error: RejectedDownloadError) -> ModelUnavailableError:
        if error.status not in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            remedy = "check the repository and the tag"
        elif service := self._authenticator.untrusted_service:
            remedy = f"tokens come from {service[:100]}; store the same credentials for that host"
        else:
            remedy = self._login_remedy
        return ModelUnavailableError(f"{error}{self._authenticator.quote_reason(error.body)}; {remedy}")

    def _error(self, message: str) -> ModelUnavailableError:
        return ModelUnavailableError(f"model {self._where}: {message}")


def _parse_layer(descriptor: Any) -> Layer | None:
    """Return a layer; None if it belongs to a container image, or holds a data set or documentation."""
    media_type = descriptor["mediaType"]
    annotations = descriptor.get("annotations") or {}
    name = str(next((annotations[key] for key in _NAME_ANNOTATIONS if key in annotations), ""))
    if not re.fullmatch(_DIGEST, descriptor["digest"]):
        raise ValueError
    layer = Layer(name, descriptor["digest"], int(descriptor["size"]))

    model_archive = _MODEL_ARCHIVE.fullmatch(media_type)
    if model_archive is not None:
        return None if model_archive["role"] in _UNUSED_ROLES else replace(layer, archive_type=media_type)
    if annotations.get(_PACKED_FOLDER) == "true":
        return replace(layer, archive_type="tar+gzip")  # whatever media type the user chose
    # ORAS gives every file a tar media type, so only an unnamed layer is really an archive.
    return None if "tar" in media_type and not name else layer


class _VerifiedReader:
    def __init__(self, file: Readable, layer: Layer, where: str) -> None:
        self._file, self._layer, self._where = file, layer, where
        self._hasher, self._left = hashlib.sha256(), layer.size

    def read(self, size: int, /) -> bytes:
        """See `Readable.read`. The caller reports a file that is too short."""
        block = self._file.read(size)
        self._hasher.update(block)
        self._left -= len(block)
        if self._left < 0 or (self._left == 0 and f"sha256:{self._hasher.hexdigest()}" != self._layer.digest):
            raise DigestMismatchError(
                f"model {self._where}: the layer does not match its digest {self._layer.digest}; push it again"
            )
        return block
