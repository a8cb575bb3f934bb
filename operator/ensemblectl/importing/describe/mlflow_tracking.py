"""Finds the folder of a ``models:/`` or ``runs:/`` URI through the REST API of an MLflow tracking server."""

from __future__ import annotations

import json
import os
import re
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any
from urllib.parse import quote, unquote, urlencode, urlsplit

from ensemble_runtime.data.storage.download import RejectedDownloadError, open_http, read_document, redact_uri
from ensemble_runtime.errors import ModelUnavailableError

_REGISTERED = re.compile(r"models:/(?P<name>[^/@]+)(@(?P<alias>[\w-]+)|/(?P<version>[0-9]+)|/(?P<stage>[A-Za-z]+))")
_LOGGED = re.compile(r"models:/(?P<id>m-\w+)")
_RUN = re.compile(r"runs:/(?P<id>\w+)/(?P<path>[^/].*?)/?")


@dataclass(frozen=True)
class ModelLocation:
    """The model that a URI names at this moment."""

    folder: str
    """A local path, or a URI that the runtime can fetch."""
    name: str
    identity: str
    """For messages, such as ``version 3``."""


def locate_model(uri: str) -> ModelLocation:
    """Return the location of a registered model, a logged model, or a model of a run.

    Raises:
        ModelUnavailableError: The URI is invalid, the server does not know it, or its artifact store is unsupported.
        OSError: A network error.
    """
    forms = ((_REGISTERED, _locate_version), (_LOGGED, _locate_logged_model), (_RUN, _locate_run_model))
    for pattern, locate in forms:
        parts = pattern.fullmatch(uri)
        if parts is None:
            continue
        server = _TrackingServer(uri)
        try:
            return locate(server, parts)
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            raise ModelUnavailableError(f"{uri}: unexpected response; check that {server.url} is MLflow") from None
    raise ModelUnavailableError(
        f"{uri}: expected models:/NAME@ALIAS, models:/NAME/VERSION, models:/NAME/latest, models:/m-ID or runs:/ID/NAME"
    )


class _TrackingServer:
    """The server in MLFLOW_TRACKING_URI. Errors name the model URI that is being resolved."""

    def __init__(self, uri: str) -> None:
        self.uri = uri
        self.url = redact_uri(os.environ.get("MLFLOW_TRACKING_URI", "")).rstrip("/")
        if not self.url.startswith(("http://", "https://")):
            raise ModelUnavailableError(f"{uri}: set MLFLOW_TRACKING_URI to the http(s) URL of the tracking server")

    def get(self, endpoint: str, **query: str) -> Any:
        """Return the JSON response of an endpoint."""
        url = f"{self.url}/api/2.0/mlflow/{endpoint}?{urlencode(query)}".removesuffix("?")
        try:
            with open_http(url, where=self.uri) as file:
                content = read_document(file, self.uri)
        except RejectedDownloadError as error:
            remedy = f"check that {self.url} has this ID, or this name and alias or version"
            if error.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                remedy = "set MLFLOW_TRACKING_TOKEN, or MLFLOW_TRACKING_USERNAME and MLFLOW_TRACKING_PASSWORD"
            raise ModelUnavailableError(f"{error}; {remedy}") from None
        return json.loads(content)

    def to_folder(self, location: str) -> str:
        """Convert an artifact location to a local path, or to a URI that the runtime can fetch."""
        parts = urlsplit(location)
        if parts.scheme == "mlflow-artifacts":
            server = urlsplit(self.url)
            root = server._replace(netloc=parts.netloc or server.netloc).geturl()
            return f"{root}/api/2.0/mlflow-artifacts/artifacts{quote(unquote(parts.path))}"
        if parts.scheme in ("", "file"):
            return unquote(parts.path)
        if parts.scheme not in ("http", "https", "s3", "gs", "abfss", "wasbs"):
            raise ModelUnavailableError(
                f"{redact_uri(location)}: unsupported artifact store; run `mlflow artifacts download`, and pass the "
                "folder"
            )
        return re.sub(r"^wasbs:", "abfs:", location)


def _locate_version(server: _TrackingServer, parts: re.Match[str]) -> ModelLocation:
    name = parts["name"]
    if parts["alias"]:
        version = server.get("registered-models/alias", name=name, alias=parts["alias"])["model_version"]["version"]
    elif parts["stage"]:
        version = _find_latest_version(server, name, parts["stage"])
    else:
        version = parts["version"]
    location = server.get("model-versions/get-download-uri", name=name, version=str(version))["artifact_uri"]
    return ModelLocation(server.to_folder(location), f"{name}-v{version}", f"version {version}")


def _find_latest_version(server: _TrackingServer, name: str, stage: str) -> int:
    """Return the highest version in a stage such as Production, or in any stage for `latest`."""
    stages = {} if stage.lower() == "latest" else {"stages": stage}
    versions = server.get("registered-models/get-latest-versions", name=name, **stages).get("model_versions")
    if not versions:
        raise ModelUnavailableError(f"{server.uri}: the model has no such version; check the name and the stage")
    return max(int(version["version"]) for version in versions)


def _locate_logged_model(server: _TrackingServer, parts: re.Match[str]) -> ModelLocation:
    return _describe_logged_model(server, server.get(f"logged-models/{parts['id']}")["model"]["info"])


def _describe_logged_model(server: _TrackingServer, info: Any) -> ModelLocation:
    return ModelLocation(server.to_folder(info["artifact_uri"]), str(info["name"]), f"model {info['model_id']}")


def _locate_run_model(server: _TrackingServer, parts: re.Match[str]) -> ModelLocation:
    """Find the newest model of this name that a run logged. Before MLflow 3, it is a folder of the run's artifacts."""
    run = server.get("runs/get", run_id=parts["id"])["run"]
    outputs = run.get("outputs", {}).get("model_outputs", ())
    logged = [server.get(f"logged-models/{quote(output['model_id'], safe='')}")["model"]["info"] for output in outputs]
    named = [info for info in logged if info["name"] == parts["path"]]
    if named:
        return _describe_logged_model(server, max(named, key=lambda info: int(info["creation_timestamp_ms"])))
    folder = server.to_folder(f"{run['info']['artifact_uri']}/{parts['path']}")
    return ModelLocation(folder, parts["path"], "a folder of the run's artifacts")
