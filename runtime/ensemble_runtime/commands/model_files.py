"""The requests and results of the commands that write model files."""

from __future__ import annotations

from pathlib import Path

from pydantic import ConfigDict, Field
from typing_extensions import TypedDict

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


class ExportRequest(Schema):
    """The model to export, the destination folder, and the options of `ensemblectl export`."""

    repository: str
    """``OWNER/NAME``, optionally with ``@REVISION``, or a local folder or file."""
    folder: str
    arch: str | None = None
    prefix: str | None = None
    base: str | None = None
    shapes: dict[str, tuple[int, ...]] = {}  # noqa: RUF012


class ExportedModel(TypedDict):
    """The written file, the names of its outputs, and the decisions to report to the user."""

    file: str
    output: str
    notes: list[str]
