"""The request and the results of comparing served members with the libraries that trained them."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path

from pydantic import Field

from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.commands.base import CACHE, Command
from ensemble_runtime.config.base import Schema
from ensemble_runtime.config.combining.combination import Combination
from ensemble_runtime.config.member import Member, TensorSpec
from ensemble_runtime.config.transforms.spec import TransformSpec


class RowsFile(Schema):
    """The user's rows, and the options that the user gave for reading them."""

    path: Path
    row_count: int = Field(description="The number of rows that the server's reader found in the file.")
    rows: tuple[int, ...] = Field(description="The indices of the rows that were served.")
    columns: tuple[str, ...] = Field((), description="The columns to use, in order.")
    labels: str | None = Field(None, description="A column that is not an input.")
    encoding: str | None = None
    decimal: str | None = None


class PhotoFiles(Schema):
    """The photos from which the served rows were made."""

    files: dict[int, Path] = Field(description="By row, including the rows that the server rejects.")
    transforms: tuple[TransformSpec, ...] = Field(description="Those that made one row of each photo.")
    allow_pickle: bool = Field(description="Whether a checkpoint beside a model may be loaded.")


class LibraryCheckRequest(Schema):
    """The input of `ensemble-runtime verify`."""

    members: tuple[Member, ...]
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    combination: Combination
    data: RowsFile
    served: Path = Field(description="An .npz file with the served outputs of the members, as OUTPUT@MEMBER.")
    tolerances: dict[str, Tolerance] = Field(description="The tolerance of each member.")
    unserved_rows: tuple[int, ...] = Field((), description="The rows that the server rejects. Each library tries them.")
    photos: PhotoFiles | None = Field(
        None, description="If set, only members with a reference for photos get a result."
    )


class CheckStatus(StrEnum):
    """The outcome of a check. The values are those of `result` in the JSON report."""

    VERIFIED = "match"
    DIFFERS = "mismatch"
    UNVERIFIED = "unverified"


class UnverifiedReason(StrEnum):
    """Why a member is unverified."""

    NO_REFERENCE = "NoReference"
    """Nothing independent computes the member, or confirms a setting that changes its predictions."""
    REFERENCE_FAILED = "ReferenceFailed"
    OTHER_VERSIONS = "OtherVersions"
    """The installed library is not that of training, so a match with it proves nothing."""


class RejectedRow(Schema):
    """A row of the user's data for which one side has no prediction."""

    row: int
    error: str


class DeliberateDifference(Schema):
    """The server against the library's default call, where they differ on purpose. It is never a failure."""

    cause: str
    comparison: Comparison


class MemberCheck(Schema):
    """The result for one member."""

    member: str
    library: str | None = None
    from_photos: bool = Field(False, description="Whether the reference starts from the files, and preprocesses them.")
    comparisons: tuple[Comparison, ...] = ()
    cause: str | None = Field(None, description="The likely cause of a mismatch, or why the member is unverified.")
    notes: tuple[str, ...] = Field((), description="Assumptions and limits of the comparison.")
    reason: UnverifiedReason | None = Field(None, description="Makes the member unverified, unless it differs.")
    rejected_rows: tuple[RejectedRow, ...] = Field((), description="The rows that the reference rejects.")
    deliberate_differences: tuple[DeliberateDifference, ...] = Field((), description="`comparisons` excludes these.")

    @property
    def outcome(self) -> CheckStatus:
        """Whether the member is verified, differs, or is unverified."""
        if self.is_mismatch:
            return CheckStatus.DIFFERS
        return CheckStatus.VERIFIED if self.comparisons and self.reason is None else CheckStatus.UNVERIFIED

    @property
    def is_mismatch(self) -> bool:
        """Whether the served result differs from the library's."""
        return any(comparison.is_mismatch for comparison in self.comparisons)


VERIFY = Command(
    "verify",
    "compare served outputs with the libraries'",
    "ensemblectl.checking.verify.references.check:check_members",
    LibraryCheckRequest,
    MemberCheck,
    (CACHE,),
)
