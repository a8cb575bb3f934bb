"""The subcommands that find and describe model files, and that write the members of a saved ensemble to files."""

from __future__ import annotations

from pathlib import Path
from types import NoneType

from pydantic import Field

from ensemble_runtime.commands.base import CACHE, Command, Option
from ensemble_runtime.config.base import RuleName, Schema
from ensemble_runtime.config.combining.rules import DEFAULT_RULE
from ensemble_runtime.config.model_description import DescribedModel, DescriptionRequest, ResolvedModel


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
    has_rule: bool = Field(False, description="Whether the file combines its members, unlike a list of models.")
    rule: RuleName = DEFAULT_RULE
    weights: tuple[float, ...] = Field((), description="One for each file, or none if they are equal.")
    classes: tuple[str, ...] = Field((), description="The labels, if the members were trained on their positions.")
    is_stacked: bool = Field(False, description="Whether the last file predicts from the outputs of the others.")
    passthrough: tuple[str, ...] = Field((), description="The features that the last file takes after those outputs.")


DESCRIBE = Command(
    "describe",
    "describe the inputs and outputs of model files",
    "ensemblectl.importing.describe.models:describe_models",
    DescriptionRequest,
    DescribedModel,
    (CACHE,),
)
RESOLVE = Command(
    "resolve",
    "find the models in buckets and registries",
    "ensemblectl.importing.describe.sources:resolve_sources",
    NoneType,
    list[ResolvedModel],
    (Option("sources", metavar="SOURCE", nargs="+"), CACHE),
)
UNPACK = Command(
    "unpack",
    "write a saved ensemble's members to files",
    "ensemblectl.importing.describe.unpacking:unpack_ensemble",
    UnpackRequest,
    UnpackedEnsemble,
    preload=("sklearn.ensemble", "pandas"),
)
