"""The requests of the commands that evaluate and optimize an ensemble."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.config import Combination, RuntimeConfig, Schema, TensorSpec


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
    agreement: float | None = Field(None, gt=0.5, lt=1, description="Target agreement of the cascade to find.")
    eased: float | None = Field(None, gt=0.5, lt=1, description="Lower target agreement for use under load.")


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


class OptimizationRequest(RecallRequest):
    """The input of `optimize`. With `labelled`, the folder also has `truth.npy`."""

    agreement: float = Field(gt=0.5, lt=1)
    tolerance: float = Field(gt=0, lt=1)
    max_rows: int | None = Field(None, ge=1)
    labelled: TensorSpec | None = Field(None, description="The output that the labels belong to.")
    preview: bool = Field(False, description="Only write the FP32 result of `labelled` for some rows to `preview.npy`.")
    scope: SearchScope | None = Field(None, description="Without it, only precisions change, and FP32 keeps a cascade.")
