"""The request and the result of `ensemble-runtime replay`, which runs the transforms on a samples file's requests."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.commands.item_split import ChainRequest
from ensemble_runtime.compare.comparison import Comparison
from ensemble_runtime.config.base import Schema


class ReplayRequest(ChainRequest):
    """The input of `ensemble-runtime replay`."""

    samples: Path
    records_results: bool = Field(False, description="Whether to compute the results first, and add them to the file.")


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
