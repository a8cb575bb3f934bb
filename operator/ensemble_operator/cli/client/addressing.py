"""Which server a command speaks to."""

from __future__ import annotations

from pathlib import Path

from ensemble_operator.cli.client.server import ServedModel, discover_model
from ensemble_operator.cli.command_errors import DataError
from ensemble_operator.cli.local.planning import read_manifest


def resolve_server(address: str, port: int) -> ServedModel:
    """The server at a URL; or, given a manifest, the one on this machine that serves it.

    Raises:
        EnsembleError: The manifest is wrong, or no such ensemble is served there.
    """
    if "://" in address:
        return discover_model(address)
    if not Path(address).exists():
        raise DataError(f"got '{address}', expected http://HOST:PORT or the file of a manifest; there is no such file")
    ensemble = read_manifest(Path(address)).ensemble
    scheme = "http" if ensemble.spec.serving.tls is None else "https"
    return discover_model(f"{scheme}://127.0.0.1:{port}", ensemble.metadata.name)
