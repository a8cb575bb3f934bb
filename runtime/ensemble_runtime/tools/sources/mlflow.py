"""Reads MLflow model folders, and resolves registered models through the REST API. MLflow itself is not needed."""

from __future__ import annotations

import contextlib
import json
import os
import re
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import quote, unquote, urlencode, urlsplit

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import ResolvedModel, TensorSignature
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemble_runtime.storage.download import HttpStatusError, open_http, open_remote, read_document, redact_uri

MODEL_FILE = "MLmodel"
_FILE_KEYS = {
    "onnx": "data",
    "xgboost": "data",
    "lightgbm": "data",
    "catboost": "data",
    "sklearn": "pickled_model",
    "pytorch": "model_data",
}
"""The entry that names the model's file, by flavor."""
_REGISTERED = re.compile(r"models:/(?P<name>[^/@]+)(@(?P<alias>[\w-]+)|/(?P<version>[0-9]+))")


def resolve_registered_model(uri: str) -> ResolvedModel:
    """Resolve ``models:/NAME@ALIAS`` or ``models:/NAME/VERSION`` to the file of that version.

    Raises:
        EnsembleError: The server does not know the model, or its flavor or artifact store is unsupported.
        OSError: A network error.
    """
    if (parts := _REGISTERED.fullmatch(uri)) is None:
        raise ModelUnavailableError(f"{uri}: expected models:/NAME@ALIAS or models:/NAME/VERSION")
    server = redact_uri(os.environ.get("MLFLOW_TRACKING_URI", "")).rstrip("/")
    if not server.startswith(("http://", "https://")):
        raise ModelUnavailableError(f"{uri}: set MLFLOW_TRACKING_URI to the http(s) URL of the tracking server")
    name, version = parts["name"], parts["version"]

    def get(endpoint: str, *keys: str, **query: str) -> str:
        try:
            with open_http(f"{server}/api/2.0/mlflow/{endpoint}?{urlencode(query)}", where=uri) as file:
                value = json.loads(read_document(file, uri).decode(errors="replace"))
            for key in keys:
                value = value[key]
        except HttpStatusError as error:
            login = "set MLFLOW_TRACKING_TOKEN, or MLFLOW_TRACKING_USERNAME and MLFLOW_TRACKING_PASSWORD"
            remedy = login if error.status in (401, 403) else f"check that {server} has this name and alias or version"
            raise ModelUnavailableError(f"{error}; {remedy}") from None
        except (LookupError, TypeError, RecursionError):
            raise ModelUnavailableError(f"{uri}: unexpected response; check that {server} is MLflow") from None
        return str(value)

    version = version or get("registered-models/alias", "model_version", "version", name=name, alias=parts["alias"])
    location = get("model-versions/get-download-uri", "artifact_uri", name=name, version=version)
    model = resolve_mlflow_folder(_to_model_uri(location, server), name)
    note = f"{uri} is version {version}, in {redact_uri(location)}"
    return model.model_copy(update={"name": f"{name}-v{version}", "notes": (note,)})


def _to_model_uri(location: str, server: str) -> str:
    """Convert an MLflow artifact location to a local path, or to a URI that the runtime can fetch."""
    parts = urlsplit(location)
    if parts.scheme == "mlflow-artifacts":
        root = urlsplit(server)._replace(netloc=parts.netloc or urlsplit(server).netloc).geturl()
        return f"{root}/api/2.0/mlflow-artifacts/artifacts{quote(unquote(parts.path))}"
    if parts.scheme in ("", "file"):
        return unquote(parts.path)
    if parts.scheme not in ("http", "https", "s3", "gs", "abfss", "wasbs"):
        raise ModelUnavailableError(
            f"{redact_uri(location)}: unsupported artifact store; run `mlflow artifacts download`, and pass the folder"
        )
    return re.sub(r"^wasbs:", "abfs:", location)


def resolve_mlflow_folder(folder: str, name: str) -> ResolvedModel:
    """Return the model file that the MLmodel file in a local or remote folder names.

    Raises:
        ModelInvalidError: The MLmodel file is invalid.
        OSError: It is unreadable.
    """
    import yaml

    folder = folder.rstrip("/")
    path, is_remote = f"{folder}/{MODEL_FILE}", "://" in folder
    where = redact_uri(path) if is_remote else path
    with contextlib.ExitStack() as stack:
        opened = stack.enter_context(open_remote(path))[0] if is_remote else stack.enter_context(Path(path).open("rb"))
        text = read_document(opened, where)
    try:
        document = yaml.safe_load(text)
        flavors = document["flavors"]
        flavor = next((flavor for flavor in _FILE_KEYS if flavor in flavors), None)
        if flavor is None:
            reason = f"its flavors are {', '.join(flavors)}; expected one of {', '.join(_FILE_KEYS)}"
            return ResolvedModel(guesses=(f"cannot use the MLflow model {where}: {reason}",))
        file = PurePosixPath(flavors[flavor][_FILE_KEYS[flavor]])
        columns = json.loads((document.get("signature") or {}).get("inputs") or "[]")
        inputs = tuple(_to_signature(x) for x in columns if x["type"] == "tensor")
        names = [x["name"] for x in columns if x["type"] != "tensor" and "name" in x]
    except (yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise ModelInvalidError(f"{where}: not a valid MLmodel file; save or download the model again") from error
    if file.is_absolute() or ".." in file.parts:
        raise ModelInvalidError(f"{where}: the model's file is outside its folder; save the model again")
    if flavor == "pytorch":
        file /= "model.pt2" if _exists(f"{folder}/{file}/model.pt2") else "model.pth"
    return ResolvedModel(
        file=f"{folder}/{quote(str(file)) if folder.startswith(('http://', 'https://')) else file}",
        name=name,
        inputs=inputs,
        metadata={"feature_names": json.dumps(list(map(str, names)))} if names else {},
    )


def _to_signature(tensor: Any) -> TensorSignature:
    spec = tensor["tensor-spec"]
    name = spec["dtype"].upper().replace("FLOAT", "FP")
    datatype = Datatype(name) if name in Datatype.__members__ else None
    return TensorSignature(name=tensor.get("name"), datatype=datatype, shape=spec["shape"])


def _exists(location: str) -> bool:
    if "://" not in location:
        return Path(location).exists()
    with contextlib.suppress(FileNotFoundError, HttpStatusError), open_remote(location):
        return True
    return False
