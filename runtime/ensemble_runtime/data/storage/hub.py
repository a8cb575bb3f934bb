"""Revisions of files on the Hugging Face Hub."""

from __future__ import annotations

from ensemble_runtime.data.storage.download import describe_io_error, io_error_hint, open_remote, redact_uri
from ensemble_runtime.errors import ModelUnavailableError
from ensemble_runtime.util.filesystems import resolve_filesystem


def pin_revision(uri: str) -> str:
    """Return an ``hf://`` URI with the commit that its branch or tag points to now.

    Raises:
        ModelUnavailableError: The URI names no readable file.
    """
    try:
        with open_remote(uri):  # translates the errors of the Hub's client, also those of the next line
            return _format_pinned_uri(uri)
    except OSError as error:
        message = f"model {redact_uri(uri)}: {describe_io_error(error)}; {io_error_hint(error)}"
        raise ModelUnavailableError(message) from error


def _format_pinned_uri(uri: str) -> str:
    from huggingface_hub import HfApi

    filesystem, path = resolve_filesystem(uri)
    file = filesystem.resolve_path(path)
    if not hasattr(file, "revision"):  # a storage bucket has no history
        return uri
    commit = HfApi().repo_info(file.repo_id, repo_type=file.repo_type, revision=file.revision).sha
    if not commit:
        raise ModelUnavailableError(f"model {redact_uri(uri)}: the Hub returned no commit; check HF_ENDPOINT")
    prefix = "" if file.repo_type == "model" else f"{file.repo_type}s/"
    return f"hf://{prefix}{file.repo_id}@{commit}/{file.path_in_repo}"
