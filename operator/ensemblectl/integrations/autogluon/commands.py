"""The actions of `ensemble-runtime autogluon`. The user has allowed pickles."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from pydantic import Field
from typing_extensions import TypedDict

from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.commands.base import Command
from ensemble_runtime.config.base import Schema
from ensemble_runtime.config.member import TensorSpec
from ensemble_runtime.config.model_description import SampleColumn
from ensemble_runtime.integrations.autogluon.options import FOLD_FORMAT
from ensemblectl.checking.verify.commands import MemberCheck, RowsFile


class PredictorImportRequest(Schema):
    """Converts a predictor to the files and the spec of an ensemble."""

    predictor: Path
    folder: Path = Field(description="An empty folder for the derived files.")
    model: str | None = Field(None, description="The model to serve; by default the best.")
    table: tuple[SampleColumn, ...] = ()


class ImportedPredictor(TypedDict):
    """The parts of the manifest for a predictor, and the decisions to report."""

    generator: str
    options: dict[str, Any]
    members: list[dict[str, Any]]
    inputs: list[dict[str, Any]]
    outputs: list[dict[str, Any]]
    problemType: str
    fallbacks: dict[str, str]
    unusedModels: list[str]
    verifiedRows: int


class PredictorCheckRequest(Schema):
    """Compares served outputs with those of the original predictor."""

    name: str = Field(description="The name of the check in the report.")
    predictor: Path
    model: str | None
    inputs: tuple[TensorSpec, ...] = Field(description="The actions of a request.")
    data: RowsFile
    served: Path = Field(description="An .npz file with the served outputs.")
    tolerance: Tolerance
    is_stacked: bool
    unserved_rows: tuple[int, ...] = Field((), description="The rows that the server rejects. AutoGluon tries them.")


_LIBRARIES = ("autogluon.tabular", *FOLD_FORMAT.preload)
IMPORT_PREDICTOR = Command(
    "autogluon import",
    "import a predictor",
    f"{__package__}.conversion.predictor:import_predictor",
    PredictorImportRequest,
    ImportedPredictor,
    preload=_LIBRARIES,
)
CHECK_PREDICTOR = Command(
    "autogluon verify",
    "compare with it",
    f"{__package__}.check:check_predictor",
    PredictorCheckRequest,
    MemberCheck,
    preload=_LIBRARIES,
)
