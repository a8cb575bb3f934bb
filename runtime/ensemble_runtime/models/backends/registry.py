"""The registry of model backends, and the format-independent operations on model files."""

from __future__ import annotations

import copy
import hashlib
import logging
from functools import cache
from pathlib import Path

from ensemble_runtime.config import ModelFormat, ModelSource
from ensemble_runtime.config.formats import BACKENDS_GROUP, canonical_format, format_info
from ensemble_runtime.config.model_description import Signature
from ensemble_runtime.data.model_files import identify_unsupported
from ensemble_runtime.data.saved_objects import may_hold_estimator
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import DEFAULT_INSPECTION, NOT_A_MODEL, Inspection, ModelBackend
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.util.installation import suggest_extras
from ensemble_runtime.util.optional_dependencies import install_hint
from ensemble_runtime.util.registry import PluginError, Registry

logger = logging.getLogger(__name__)

ARCHITECTURE_DIGITS = 16
"""Hex digits of an architecture hash."""

BACKENDS: Registry[type[ModelBackend]] = Registry(BACKENDS_GROUP)


@cache
def get_backend(name: str) -> ModelBackend:
    """Return the backend of a format, importing it on first use.

    Raises:
        ModelInvalidError: No backend has this name, or it cannot be imported.
    """
    if name not in BACKENDS:
        raise ModelInvalidError(
            f"`model.format`: got {name}, expected one of {', '.join(BACKENDS.list_names())}; "
            "install the plug-in that provides it in the runtime's environment or image"
        )
    try:
        return BACKENDS.load(name)(name)
    except PluginError as error:
        raise ModelInvalidError(f"`model.format`: {error}") from error


def configure_backend(name: str, inspection: Inspection) -> ModelBackend:
    """Return a copy of a format's backend with the user's options, so that an opt-in reaches no other caller."""
    backend = copy.copy(get_backend(name))
    backend.inspection = inspection
    return backend


def detect_format(path: Path) -> str:
    """Return the name of a file's format. ONNX has no magic number, so it is the fallback.

    Raises:
        ModelInvalidError: The file is unreadable, or is in a recognized format that no backend supports.
    """
    try:
        path.open("rb").close()
    except OSError as error:
        raise ModelInvalidError(error.strerror or str(error)) from error
    for name in BACKENDS.list_names():
        try:
            if get_backend(name).detect(path):
                return canonical_format(name)
        except Exception as error:  # one broken plug-in must not hide the other formats
            logger.warning("skipping backend '%s' in format detection: %s", name, summarize_error(error))
    if may_hold_estimator(path):  # after the plug-ins, whose own pickles may contain estimators
        return ModelFormat.SKLEARN
    for name in ModelFormat:  # the library explains best what is wrong with a damaged file
        if format_info(name).is_tabular and path.suffix.lower() in format_info(name).suffixes:
            return name
    if message := identify_unsupported(path):
        raise ModelInvalidError(message)
    return ModelFormat.ONNX


def explain_format_mismatch(path: Path, declared: str) -> str | None:
    """Return an error message if a file is evidently not in the declared format, else None."""
    try:
        detected = detect_format(path)
        if detected == declared:
            return None
        read_signature(path, detected)
    except ModelInvalidError as error:
        return None if str(error).startswith(NOT_A_MODEL) else str(error)
    return f"this is a file in {detected}; set `model.format: {detected}`"


def read_signature(
    path: Path, model_format: str, source: ModelSource | None = None, inspection: Inspection = DEFAULT_INSPECTION
) -> Signature:
    """Read a file's inputs and outputs without running the model. `source` selects among the models of one file.

    Raises:
        ModelInvalidError: The file cannot be read in this format.
    """
    try:
        backend = configure_backend(model_format, inspection)
        enforce_pickle_policy(path, model_format, inspection.allow_pickle if source is None else source.allow_pickle)
        if source is not None:
            return backend.read_source_signature(path, source)
        return _mark_pickled(backend.read_signature(path), path, model_format)
    except ModelInvalidError:
        raise
    except ImportError as error:
        raise ModelInvalidError(describe_missing_package(model_format, error)) from error
    except Exception as error:  # model libraries raise arbitrary exceptions on damaged files
        raise ModelInvalidError(f"cannot be read as {model_format}: {summarize_error(error)}") from error


def enforce_pickle_policy(path: Path, model_format: str, is_allowed: bool) -> None:
    """Check a file before its backend reads it.

    Raises:
        ModelInvalidError: The file holds pickled objects, and the user has not allowed them.
    """
    if format_info(model_format).may_contain_pickle and not is_allowed:
        get_backend(model_format).reject_pickle(path)


def _mark_pickled(signature: Signature, path: Path, model_format: str) -> Signature:
    """Set `is_pickled` if only the opt-in let the file through, so that a generated manifest has it too."""
    try:
        enforce_pickle_policy(path, model_format, is_allowed=False)
    except ModelInvalidError:
        return signature.model_copy(update={"is_pickled": True})
    return signature


def describe_missing_package(model_format: str, error: ImportError) -> str:
    """Return a message that names the package a backend failed to import, and how to install it."""
    extra = format_info(model_format).extra
    fallback = f"{error}; {suggest_extras(extra)}" if extra else error
    return f"{model_format} needs a package: {install_hint(error) or fallback}"


def architecture_hash(path: Path, model_format: str, inspection: Inspection = DEFAULT_INSPECTION) -> str | None:
    """Return a hash that is equal for models that differ only in their weights, or None if it cannot be computed."""
    try:
        enforce_pickle_policy(path, model_format, inspection.allow_pickle)
        parts = get_backend(model_format).architecture_parts(path)
        if parts is None:
            return None
        digest = hashlib.sha256(model_format.encode())
        for part in parts:
            digest.update(part)
    except Exception:  # zipfile or protobuf errors; such a model is served without fusion
        return None
    return digest.hexdigest()[:ARCHITECTURE_DIGITS]
