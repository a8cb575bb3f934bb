"""Finds the files beside a model, such as config.json, in the same way for every URI scheme."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from ensemble_runtime.config import ModelFormat, ModelSource
from ensemble_runtime.data.storage.cache import FetchedModel, fetch, sibling_uri
from ensemble_runtime.data.storage.download import RejectedDownloadError, redact_uri
from ensemble_runtime.errors import ModelUnavailableError

_MAX_DOCUMENT_BYTES = 2**24
"""Size limit of a JSON file; most are a few kilobytes."""


class SiblingFiles:
    """The files in a model's folder or its parent, which is where a repository with ``onnx/model.onnx`` has them."""

    def __init__(self, model: str, cache: Path) -> None:
        self._model = model
        self._cache = cache
        self._outage: str | None = None
        """Set once the server has failed, because each further request would wait through all retries."""
        self.unread: dict[str, str] = {}
        """The cause for each file that may exist, but could not be read."""

    def fetch(
        self, name: str, max_bytes: int = _MAX_DOCUMENT_BYTES, *, searches_parent: bool = True
    ) -> tuple[str, FetchedModel] | None:
        """Return the URI of a file and its local copy; None if it does not exist, or is added to `unread`."""
        cause = self._outage
        uris = list_sibling_uris(self._model, name)
        for uri in uris if searches_parent else uris[:1]:
            if self._outage is not None:
                break
            try:
                source = ModelSource(uri=uri, format=ModelFormat.TOKENIZER)
                return uri, fetch(source, self._cache, max_bytes=max_bytes)
            except ModelUnavailableError as error:
                if not _is_missing(error):
                    cause = cause or str(error).removeprefix(f"model {redact_uri(uri)}: ")
                if _is_outage(error):
                    self._outage = cause
        if cause is not None:
            self.unread[name] = cause
        return None

    def read_json(self, name: str) -> Mapping[str, Any]:
        """Return the JSON object in a file; empty if there is none."""
        found = self.fetch(name)
        if found is None:
            return {}
        _, file = found
        try:
            document = json.loads(file.path.read_bytes())
        except (ValueError, RecursionError):
            self.unread[name] = "not valid JSON"
            return {}
        return document if isinstance(document, dict) else {}


def list_sibling_uris(model: str, name: str) -> list[str]:
    """Return the URIs of a file in a model's folder and in its parent, without leaving its bucket or repository."""
    parts = urlsplit(model)
    steps = parts.path.strip("/").split("/")
    if parts.scheme in ("hf", "oci"):
        # The repository's name ends with its revision, tag or digest. The host of a Hub URI is the owner.
        versioned = [index for index, step in enumerate(steps) if "@" in step or ":" in step]
        steps = steps[min(versioned, default=0) + 1 :]
    if not steps:
        return []
    uris = [sibling_uri(model, name)]
    if len(steps) > 1:
        uris.append(sibling_uri(model, name, levels=2))
    return uris


def _is_missing(error: ModelUnavailableError) -> bool:
    """Return whether the file certainly does not exist. S3 returns 403 for both missing and forbidden files."""
    if isinstance(error, RejectedDownloadError):
        return error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.GONE)
    return isinstance(error.__cause__, FileNotFoundError | NotADirectoryError)


def _is_outage(error: ModelUnavailableError) -> bool:
    if isinstance(error, RejectedDownloadError):
        return error.status >= HTTPStatus.TOO_MANY_REQUESTS
    return isinstance(error.__cause__, TimeoutError)
