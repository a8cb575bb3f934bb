"""The request and the result of `ensemble-runtime unpack`, which writes the members of a saved ensemble to files."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.config.base import RuleName, Schema
from ensemble_runtime.config.rules import DEFAULT_RULE


class UnpackRequest(Schema):
    """A file with several models, and the folder for them."""

    file: Path
    folder: Path
    allow_pickle: bool = False
    only_folds: bool = Field(False, description="Leave voters and stackers whole, because they are not the ensemble.")


class UnpackedEnsemble(Schema):
    """The files of a saved ensemble's members, and their combination."""

    files: tuple[Path, ...] = Field((), description="Empty if the ensemble has to be served as one member.")
    obstacle: str = Field("", description="The reason why the ensemble cannot be unpacked.")
    rule: RuleName = DEFAULT_RULE
    weights: tuple[float, ...] = Field((), description="One for each file, or none if they are equal.")
    classes: tuple[str, ...] = Field((), description="The labels, if the members were trained on their positions.")
    is_stacked: bool = Field(False, description="Whether the last file predicts from the outputs of the others.")
    passthrough: tuple[str, ...] = Field((), description="The features that the last file takes after those outputs.")
