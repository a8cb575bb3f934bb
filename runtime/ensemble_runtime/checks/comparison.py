"""The result of comparing one output with its reference. It is apart from `differences`, which needs NumPy."""

from __future__ import annotations

import math

from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from ensemble_runtime.config.base import Schema


class Comparison(BaseModel):
    """The difference between the served values of one output and the expected ones. Rows count from 0 in the file."""

    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True, frozen=True)

    output: str
    rows: int = Field(description="The number of rows that were compared.")
    tolerance: float
    largest_difference: float = Field(description="It is infinite if only one side is NaN, or if labels differ.")
    mismatched_rows: tuple[int, ...] = Field((), description="The rows that differ by more than the tolerance.")
    changed_class_rows: tuple[int, ...] = Field((), description="The rows whose most probable class differs.")
    is_mismatch: bool = Field(description="Whether more rows differ than the precision explains.")

    def describe(self) -> str:
        """Return the size of a mismatch, where the rows are records."""
        size = f" by up to {self.largest_difference:.2g}" if math.isfinite(self.largest_difference) else ""
        return f"'{self.output}' differs{size} in {len(self.mismatched_rows)} of {self.rows} records"


class StepMismatch(Schema):
    """A step that does not return its stored outputs for its stored inputs."""

    step: str
    cause: str
    records: tuple[int, ...] = Field(description="The positions of the records among those of all stored requests.")
    reads_clock: bool = Field(False, description="Whether the time may explain it. It is then no failure.")

    @classmethod
    def from_comparison(cls, step: str, comparison: Comparison, *, reads_clock: bool) -> StepMismatch:
        """Describe the comparison of one of a step's tensors."""
        return cls(step=step, cause=comparison.describe(), records=comparison.mismatched_rows, reads_clock=reads_clock)

    def __str__(self) -> str:
        if self.reads_clock:
            return f"{self.step} reads the clock, and is unverified: {self.cause}"
        return f"{self.step} does not match the samples of `verification`: {self.cause}"
