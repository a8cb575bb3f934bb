"""The subcommand that recalls stored outputs, and what it shares with that of `optimize`."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.commands.base import CACHE, Command
from ensemble_runtime.config import RuntimeConfig, Schema
from ensemblectl.checking.tuning.report import NoReport, RecalledOutputs, TrialProgress


class RecallRequest(Schema):
    """An ensemble and the rows to run. For `recall`, the ensemble has no cascade."""

    config: RuntimeConfig = Field(description="Its cells name the devices that may run each member.")
    folder: Path = Field(description="The rows, as `run_trials` reads them.")
    rows: int = Field(ge=1)


class SearchScope(Schema):
    """The settings that a joint search may change. Everything else stays as the manifest has it."""

    precisions: bool
    min_members: int = Field(ge=1)
    cascade: bool = Field(description="If true, the ensemble must support a cascade, and have none.")


RECALL: Command[RecallRequest, RecalledOutputs | NoReport | TrialProgress] = Command(
    "recall",
    "write the outputs that `optimize` has stored",
    "ensemblectl.checking.tuning.recall:recall_outputs",
    RecallRequest,
    RecalledOutputs | NoReport | TrialProgress,
    (CACHE,),
    forks=True,
    emits=True,
)
