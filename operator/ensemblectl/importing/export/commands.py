"""The subcommands that export models, with their requests and results."""

from __future__ import annotations

from typing_extensions import TypedDict

from ensemble_runtime.commands.base import Command
from ensemble_runtime.config import Schema


class ExportRequest(Schema):
    """The model to export, the destination folder, and the options of `ensemblectl export`."""

    repository: str
    """``OWNER/NAME``, optionally with ``@REVISION``, or a local folder or file."""
    folder: str
    arch: str | None = None
    prefix: str | None = None
    base: str | None = None
    shapes: dict[str, tuple[int, ...]] = {}  # noqa: RUF012


class ExportManyRequest(Schema):
    """The models that one process exports in turn."""

    models: tuple[ExportRequest, ...]


class ExportedModel(TypedDict):
    """The written file, the names of its outputs, and the decisions to report to the user."""

    file: str
    output: str
    notes: list[str]


EXPORT = Command(
    "export",
    "export a model to ONNX",
    "ensemblectl.importing.export.models:export",
    ExportRequest,
    ExportedModel,
)
EXPORT_MANY = Command(
    "export-many",
    "export several models to ONNX",
    "ensemblectl.importing.export.models:export_many",
    ExportManyRequest,
    ExportedModel,
)
