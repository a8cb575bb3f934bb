"""Selects the resolver of each source."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from ensemble_runtime.config.formats import model_suffixes
from ensemble_runtime.config.model_description import ResolvedModel
from ensemble_runtime.errors import ModelUnavailableError
from ensemble_runtime.storage.download import describe_io_error, redact_uri
from ensemble_runtime.storage.oci import Artifact
from ensemble_runtime.tools.sources.mlflow import MODEL_FILE, resolve_mlflow_folder, resolve_registered_model
from ensemble_runtime.tools.sources.triton import resolve_triton_model


def resolve_source(source: str) -> list[ResolvedModel]:
    """Return the models of an ``oci://`` or ``models:/`` URI, or of the folder of an MLflow or Triton model.

    Raises:
        EnsembleError: The source is unreadable or invalid.
    """
    try:
        if source.startswith("oci://"):
            return list(_resolve_artifact(source))
        if source.startswith("models:/"):
            return [resolve_registered_model(source)]
        if Path(source, MODEL_FILE).is_file():
            return [resolve_mlflow_folder(source, Path(source).resolve().name)]
        return [resolve_triton_model(Path(source))]
    except OSError as error:
        where = error.filename or redact_uri(source)
        raise ModelUnavailableError(f"{where}: {describe_io_error(error)}; check the path or the server") from error


def _resolve_artifact(uri: str) -> Iterator[ResolvedModel]:
    """Yield the file that the URI names, or else all model files, pinned by the manifest's digest."""
    artifact = Artifact(uri)
    repository = artifact.pinned_uri.partition("@")[0].rpartition("/")[2]
    is_single = artifact.file is not None or len(artifact.layers) == 1
    for layer in [artifact.select_layer()] if is_single else artifact.layers:
        name = PurePosixPath(repository, layer.name.lstrip("/"))
        if is_single or name.suffix.lower() in model_suffixes():
            file = f"{artifact.pinned_uri}/{layer.name}".removesuffix("/")
            yield ResolvedModel(file=file, name=str(name), is_optional=not is_single, notes=(f"{uri}: using {file}",))
        elif not any(layer.name.startswith(other.name) for other in artifact.layers if other is not layer):
            yield ResolvedModel(notes=(f"skipped {layer.name!r} of {uri} (not a supported model file)",))
