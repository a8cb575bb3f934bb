"""The subcommand that evaluates stored outputs, with its request."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.commands.base import CACHE, Command
from ensemble_runtime.commands.messages.split import SplitRequest
from ensemble_runtime.config import Combination, Schema, TensorSpec
from ensemblectl.checking.evaluate.report import OutputAnalysis

MEMBER_ROWS = "member-rows.npz"
"""The outputs for all rows as ``OUTPUT@MEMBER``, and in `items` the item of each row."""


class EvaluatedMember(Schema):
    """A member with its weight and cost."""

    name: str
    weight: float = Field(1.0, ge=0)
    seconds: float = Field(ge=0, description="Device time per row.")
    batch_seconds: float = Field(0.0, ge=0, description="Time of a batch of one row, or 0 if unknown.")
    batch_size: int = Field(1, ge=1, description="Rows of a full batch.")


class EvaluationRequest(Schema):
    """The input of an evaluation.

    `arrays` is an .npz file with `members` (members, rows, *shape), `answers` (rows, *shape) as served, and
    optionally `truth`; see `make_task`. A separate variance is in `memberVariances` and `variances`.
    `baseline` and `baselineVariances` hold what another ensemble has served for the same rows.
    """

    output: TensorSpec
    dependents: tuple[TensorSpec, ...] = Field((), description="The outputs whose `of` names the evaluated one.")
    baseline_dependents: tuple[TensorSpec, ...] = Field((), description="Like `dependents`, for the baseline.")
    combination: Combination = Field(description="The output's own combination; see `Combination.of`.")
    metric: str | None = Field(None, description="The metric to rank by and to optimise, instead of the kind's own.")
    reweighted: bool = Field(False, description="The weights differ from the served ones, so `answers` is recomputed.")
    members: tuple[EvaluatedMember, ...] = Field(min_length=1)
    arrays: Path
    texts: tuple[str, ...] = Field((), description="For an output of text, what each number in `arrays` stands for.")
    are_items: bool = Field(False, description="The rows are the results of transforms, which merged combined rows.")
    subsets_skipped: str | None = Field(None, description="A reason why the rule does not apply to these results.")
    postprocessed: SplitRequest | None = Field(
        None, description="The items on which `postprocess` computes `members`. Their folder has `MEMBER_ROWS`."
    )
    is_only_target: bool = Field(False, description="A cascade may change the other results of `postprocess`.")
    agreement: float | None = Field(None, gt=0.5, lt=1, description="Target agreement of the cascade to find.")
    eased: float | None = Field(None, gt=0.5, lt=1, description="Lower target agreement for use under load.")


EVALUATE = Command(
    "evaluate",
    "evaluate members individually and combined",
    "ensemblectl.checking.evaluate.analysis:evaluate",
    EvaluationRequest,
    OutputAnalysis,
    (CACHE,),
)
