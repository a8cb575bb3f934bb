"""The subcommand that optimizes an ensemble, with its request."""

from __future__ import annotations

from pydantic import Field

from ensemble_runtime.commands.base import CACHE, Command
from ensemble_runtime.commands.messages.split import SplitRequest
from ensemble_runtime.config import ModelSource, Schema, TensorSpec
from ensemblectl.checking.optimize.report import OptimizationReport
from ensemblectl.checking.tuning.commands import RecallRequest, SearchScope
from ensemblectl.checking.tuning.report import NoReport, TrialProgress


class ProgramTrials(Schema):
    """What the search needs beside `items`, if the program's own modules run on a GPU."""

    samples: ModelSource | None = Field(
        description="The file of `verification`, whose records show the modules' calls."
    )


class OptimizationRequest(RecallRequest):
    """The input of `optimize`. With `labelled`, the folder also has `truth.npy`."""

    agreement: float = Field(gt=0.5, lt=1)
    tolerance: float = Field(gt=0, lt=1)
    max_rows: int | None = Field(None, ge=1)
    labelled: TensorSpec | None = Field(None, description="The output that the labels belong to.")
    preview: bool = Field(False, description="Only write the FP32 result of `labelled` for some rows to `preview.npy`.")
    scope: SearchScope | None = Field(None, description="Without it, only precisions change, and FP32 keeps a cascade.")
    items: SplitRequest | None = Field(
        None, description="Compare the results of these items, and count them in `rows`. `items.npy` has each row's."
    )
    program: ProgramTrials | None = Field(None, description="Run the whole program on `items`. They have no rows then.")


OPTIMIZE: Command[OptimizationRequest, OptimizationReport | NoReport | TrialProgress] = Command(
    "optimize",
    "find the cheapest configuration",
    "ensemblectl.checking.optimize.optimizer:optimize",
    OptimizationRequest,
    OptimizationReport | NoReport | TrialProgress,
    (CACHE,),
    forks=True,
    emits=True,
)
