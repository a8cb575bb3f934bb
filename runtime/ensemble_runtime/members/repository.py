"""What lies beside a model in a repository of Hugging Face, and in the folders that its exporters write."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from ensemble_runtime.config import ModelFormat, ModelSource
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemble_runtime.model_description import TokenizerInfo
from ensemble_runtime.storage.cache import FetchedModel, fetch

_MAX_DOCUMENT_BYTES = 2**24
"""Of a document; few have more than some thousand."""


def find_tokenizer(model: str, cache: Path) -> TokenizerInfo | None:
    """The tokenizer of a model, given by its address.

    Raises:
        ModelUnavailableError: It cannot be told whether there is one.
        ModelInvalidError: It cannot be read.
    """
    found = _fetch_sibling(model, "tokenizer.json", cache)
    if found is None:
        return None
    address, file = found
    try:
        words = json.dumps(json.loads(file.path.read_bytes())["model"].get("vocab"), sort_keys=True)
    except (ValueError, AttributeError, KeyError, TypeError) as error:
        raise ModelInvalidError(f"{address}: cannot be read as a tokenizer.json") from error
    return TokenizerInfo(uri=address, sha256=file.sha256, vocabulary=hashlib.sha256(words.encode()).hexdigest())


def has_sibling_files(model: str) -> bool:
    """Whether to look beside a model that nobody has said more of: a web server may never have heard of such files."""
    return urlsplit(model).scheme in ("file", "hf")


def _read_sibling_json(model: str, name: str, cache: Path) -> Mapping[str, Any]:
    """What a JSON file beside a model says; nothing where there is none, or it is somebody else's."""
    if not has_sibling_files(model):
        return {}
    try:
        found = _fetch_sibling(model, name, cache)
        said = {} if found is None or found[1].size > _MAX_DOCUMENT_BYTES else json.loads(found[1].path.read_bytes())
    except (ModelUnavailableError, ValueError, RecursionError):
        return {}
    return said if isinstance(said, dict) else {}


def _fetch_sibling(model: str, name: str, cache: Path) -> tuple[str, FetchedModel] | None:
    """A file in the folder of a model, or in the one around it, as of ``onnx/model.onnx``."""
    for address in _sibling_uris(model, name):
        try:
            return address, fetch(ModelSource(uri=address, format=ModelFormat.TOKENIZER), cache)
        except ModelUnavailableError as error:
            if not _is_not_found(error.__cause__):
                raise
    return None


def _is_not_found(cause: BaseException | None) -> bool:
    """Whether a file could not be fetched for the reason that there is none."""
    return isinstance(cause, FileNotFoundError | NotADirectoryError) or getattr(cause, "code", None) in (403, 404)


def _sibling_uris(model: str, name: str) -> Iterator[str]:
    folder = model.rpartition("/")[0]
    yield f"{folder}/{name}"
    around = folder.rpartition("/")[0]
    depth = around.partition("://")[2].count("/")
    if depth >= (1 if urlsplit(model).scheme == "hf" else 0) and not around.endswith("/"):  # not above OWNER/NAME
        yield f"{around}/{name}"
