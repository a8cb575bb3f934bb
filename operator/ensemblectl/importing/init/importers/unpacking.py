"""The part that the importers of single files share. The runtime loads such a file, and writes its members."""

from __future__ import annotations

from pathlib import Path

from ensemble_runtime.config.combining.rules import DEFAULT_RULE
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.importing.describe.commands import UNPACK, UnpackedEnsemble, UnpackRequest
from ensemblectl.importing.init.importers.base import ImportRequest

START_BYTES = 4096


def read_start(path: Path) -> bytes:
    """Return the first bytes of a regular file, or none if it cannot be read."""
    try:
        if not path.is_file():
            return b""
        with path.open("rb") as file:
            return file.read(START_BYTES)
    except OSError:
        return b""


def unpack_file(request: ImportRequest) -> UnpackedEnsemble:
    """Write the members of a saved ensemble into the export folder.

    Raises:
        EnsembleError: The file is damaged, needs the opt-in for pickles, or holds other things than models.
    """
    document = UnpackRequest(
        file=request.path,
        folder=request.export_folder,
        allow_pickle=request.hints.allow_pickle,
        only_folds=not request.is_only_argument or request.hints.rule != DEFAULT_RULE,
    )
    (ensemble,) = run_runtime_command(UNPACK, document)
    return ensemble
