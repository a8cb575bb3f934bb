"""The request and the results of `ensemble-runtime fetch`."""

from __future__ import annotations

from pathlib import Path

from pydantic import ConfigDict, Field

from ensemble_runtime.config import Member, Schema


class FetchRequest(Schema):
    """The members whose models to fetch. A complete profile request is accepted too."""

    model_config = ConfigDict(extra="ignore")

    members: tuple[Member, ...] = Field(min_length=1)


class FetchProgress(Schema):
    """The state of a download."""

    member: str
    bytes: int
    of_bytes: int | None


class FetchedFile(Schema):
    """A member's model on this machine."""

    member: str
    path: Path
    sha256: str
    size: int
    files: dict[str, tuple[int, ...]] = Field(
        description="The stamps by which a change of a local model's files is detected."
    )
