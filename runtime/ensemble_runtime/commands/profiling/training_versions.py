"""Checks the versions of training during profiling, which in a cluster comes before the server's own check."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from ensemble_runtime.config import Member
from ensemble_runtime.data.versions.files import read_model_versions
from ensemble_runtime.data.versions.installed import REMEDY, describe_mismatch, explain_load_error
from ensemble_runtime.errors import ModelInvalidError


@contextmanager
def check_training_versions(member: Member, path: Path) -> Iterator[None]:
    """Enforce `requireVersions`, and otherwise name a difference of versions if the model fails within the block.

    Raises:
        ModelInvalidError: The versions differ and are required, or the block raised it.
    """
    source = member.model
    if source.require_versions and (mismatch := describe_mismatch(read_model_versions(source.trained_with, path))):
        raise ModelInvalidError(f"{member.name}: {mismatch}, and `requireVersions` is set; {REMEDY}")
    try:
        yield
    except ModelInvalidError as error:
        pins = read_model_versions(source.trained_with, path)
        mismatch = describe_mismatch(pins)
        if mismatch is None or mismatch in str(error):  # the loader names it if the model does not even load
            raise
        raise ModelInvalidError(explain_load_error(str(error), pins)) from error
