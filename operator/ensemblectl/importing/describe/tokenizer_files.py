"""Reads the tokenizer beside a model: its vocabulary, and how it truncates."""

from __future__ import annotations

import hashlib
import json

from ensemble_runtime.config import TruncationSide
from ensemble_runtime.config.model_description import TokenizerInfo
from ensemble_runtime.data.storage.cache import FetchedModel
from ensemble_runtime.data.storage.download import redact_uri
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemblectl.importing.describe.sibling_files import SiblingFiles

_TOKENIZER = "tokenizer.json"
_MAX_TOKENIZER_BYTES = 2**28
_NO_LENGTH_LIMIT = 10**20
"""transformers writes a larger `model_max_length` if a tokenizer has no limit."""
_PARSING_ERRORS = (ValueError, AttributeError, KeyError, TypeError, RecursionError)


def find_tokenizer(siblings: SiblingFiles, *, is_required: bool) -> TokenizerInfo | None:
    """Return the tokenizer beside a model, if there is one.

    Args:
        is_required: Whether the server will tokenize. Otherwise only the vocabulary matters, and a file that cannot
            be read is added to `siblings.unread`.

    Raises:
        ModelUnavailableError: A required tokenizer may exist, but cannot be fetched.
        ModelInvalidError: A required tokenizer cannot be parsed.
    """
    found = siblings.fetch(_TOKENIZER, _MAX_TOKENIZER_BYTES)
    if found is None:
        if is_required and _TOKENIZER in siblings.unread:
            raise ModelUnavailableError(f"cannot read the {_TOKENIZER} beside it: {siblings.unread[_TOKENIZER]}")
        return None
    uri, file = found
    try:
        tokenizer = _parse_tokenizer(uri, file)
    except _PARSING_ERRORS as error:
        if is_required:
            raise ModelInvalidError(f"{redact_uri(uri)}: not a valid {_TOKENIZER}; save it again") from error
        siblings.unread[_TOKENIZER] = "not a valid tokenizer"
        return None
    return _apply_config(tokenizer, siblings) if is_required else tokenizer


def _parse_tokenizer(uri: str, file: FetchedModel) -> TokenizerInfo:
    document = json.loads(file.path.read_bytes())
    vocabulary = json.dumps(document["model"].get("vocab"), sort_keys=True)
    saved = document.get("truncation") or {}
    return TokenizerInfo(
        uri=uri,
        sha256=file.sha256,
        vocabulary=hashlib.sha256(vocabulary.encode()).hexdigest(),
        max_length=saved.get("max_length"),
        saved_length=saved.get("max_length"),
        side=TruncationSide(saved.get("direction", "Right")),
    )


def _apply_config(tokenizer: TokenizerInfo, siblings: SiblingFiles) -> TokenizerInfo:
    """Return the tokenizer with the settings of its tokenizer_config.json, if there is one.

    With `truncation=True`, transformers takes the length only from that file, and prefers its side.
    """
    found = siblings.fetch("tokenizer_config.json")
    if found is None:
        return tokenizer
    uri, file = found
    try:
        config = json.loads(file.path.read_bytes())
        side = TruncationSide(config.get("truncation_side", tokenizer.side))
        length = config.get("model_max_length", config.get("max_len"))
        has_limit = length is not None and 1 <= length <= _NO_LENGTH_LIMIT
    except _PARSING_ERRORS as error:
        raise ModelInvalidError(f"{redact_uri(uri)}: not a valid tokenizer_config.json; save it again") from error
    return tokenizer.model_copy(update={"max_length": int(length) if has_limit else None, "side": side})
