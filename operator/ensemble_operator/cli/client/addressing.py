"""Resolves a command's FILE|URL argument to a served model."""

from __future__ import annotations

from pathlib import Path

from ensemble_operator.cli.client.server import ServedModel, discover_model
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.manifest_file import read_manifest


def resolve_server(address: str, port: int) -> ServedModel:
    """Return the model at a URL or, for a manifest path, the model that localhost serves on `port`.

    Raises:
        EnsembleError: The manifest is invalid, or the ensemble is not served there.
    """
    if "://" in address:
        return discover_model(address)
    if not Path(address).exists():
        raise DataError(f"got '{address}', expected http://HOST:PORT or the file of a manifest; there is no such file")
    ensemble = read_manifest(Path(address)).ensemble
    scheme = "http" if ensemble.spec.serving.tls is None else "https"
    return discover_model(f"{scheme}://127.0.0.1:{port}", ensemble.metadata.name)
