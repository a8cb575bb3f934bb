"""The request and the results of comparing served members with the libraries that trained them."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.compare.comparison import Comparison
from ensemble_runtime.config.base import Schema
from ensemble_runtime.config.combination import Combination
from ensemble_runtime.config.member import Member, TensorSpec
from ensemble_runtime.config.tolerances import Tolerance


class DataFile(Schema):
    """The user's rows, and the options that the user gave for reading them."""

    path: Path
    row_count: int = Field(description="The number of rows that the server's reader found in the file.")
    rows: tuple[int, ...] = Field(description="The indices of the rows that were served.")
    columns: tuple[str, ...] = Field((), description="The columns to use, in order.")
    labels: str | None = Field(None, description="A column that is not an input.")
    encoding: str | None = None
    decimal: str | None = None


class LibraryCheckRequest(Schema):
    """The input of `ensemble-runtime verify`."""

    members: tuple[Member, ...]
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    combination: Combination
    data: DataFile
    served: Path = Field(description="An .npz file with the served outputs of the members, as OUTPUT@MEMBER.")
    tolerances: dict[str, Tolerance] = Field(description="The tolerance of each member.")


class MemberCheck(Schema):
    """The result for one member. It has no comparisons if no independent reference exists."""

    member: str
    library: str | None = None
    comparisons: tuple[Comparison, ...] = ()
    cause: str | None = Field(None, description="The likely cause of a mismatch, or why nothing was compared.")
    notes: tuple[str, ...] = Field((), description="Assumptions and limits of the comparison.")

    @property
    def is_mismatch(self) -> bool:
        """Whether the served result differs from the library's."""
        return any(comparison.is_mismatch for comparison in self.comparisons)
