"""Finds the model files in buckets, OCI artifacts, MLflow models and Triton repositories, for `ensemblectl init`.

Registered models are resolved through MLflow's REST API, so MLflow itself is not needed.
"""

from __future__ import annotations

import contextlib
import json
import re
import reprlib
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from ensemble_runtime.commands.base import DEFAULT_CACHE
from ensemble_runtime.config import Datatype
from ensemble_runtime.config.formats import is_model_header, model_suffixes
from ensemble_runtime.config.model_description import METADATA_FILES, ResolvedModel, TensorSignature
from ensemble_runtime.config.pins import (
    MAX_PINS,
    PYTHON,
    SCIKIT_LEARN,
    Pins,
    make_pins,
    parse_requirements,
    to_versions,
)
from ensemble_runtime.data.saved_objects import SAVED_OBJECT_SUFFIXES, is_pickle_header
from ensemble_runtime.data.storage.buckets import BucketFolder, list_bucket
from ensemble_runtime.data.storage.cache import open_artifact
from ensemble_runtime.data.storage.download import (
    RejectedDownloadError,
    describe_io_error,
    open_remote,
    read_document,
    redact_uri,
)
from ensemble_runtime.data.storage.hub import pin_revision
from ensemble_runtime.data.tables.columns import format_names
from ensemble_runtime.errors import ModelInvalidError, ModelUnavailableError
from ensemble_runtime.util.filesystems import is_bucket_uri, natural_key
from ensemblectl.importing.describe.mlflow_tracking import locate_model


def resolve_sources(sources: list[str], cache: Path) -> Iterator[list[ResolvedModel]]:
    """Yield the models of each source."""
    return (resolve_source(source, cache) for source in sources)


def resolve_source(source: str, cache: Path = DEFAULT_CACHE) -> list[ResolvedModel]:
    """Return the models of a bucket, OCI, Hub or MLflow URI, or of the folder of an MLflow or Triton model.

    Raises:
        EnsembleError: The source is unreadable or invalid.
    """
    try:
        if source.startswith("oci://"):
            return list(_resolve_artifact(source, cache))
        if is_bucket_uri(source):
            return _resolve_bucket(source)
        if source.startswith("hf://"):
            return [_resolve_hub_file(source)]
        if source.startswith(("models:/", "runs:/")):
            return [resolve_mlflow_uri(source)]
        if Path(source, MODEL_FILE).is_file():
            return [resolve_mlflow_folder(source, Path(source).resolve().name)]
        return [resolve_triton_model(Path(source))]
    except OSError as error:
        where = error.filename or redact_uri(source)
        raise ModelUnavailableError(f"{where}: {describe_io_error(error)}; check the path or the server") from error


def _resolve_hub_file(uri: str) -> ResolvedModel:
    """Pin a file to its commit, so that a later push to the branch does not break new pods."""
    pinned = pin_revision(uri)
    notes = (f"{uri}: using {pinned}",) if pinned != uri else ()
    return ResolvedModel(file=pinned, name=unquote(uri.removeprefix("hf://")), notes=notes)


def _resolve_artifact(uri: str, cache: Path) -> Iterator[ResolvedModel]:
    """Yield the file that the URI names, or else all model files, pinned by the manifest's digest."""
    artifact = open_artifact(uri, cache)
    repository = artifact.pinned_uri.partition("@")[0].rpartition("/")[2]
    files = artifact.list_files() if artifact.file is None else [artifact.file]
    is_single = len(files) == 1
    for file in files:
        name = PurePosixPath(repository, file.lstrip("/"))
        if name.name in METADATA_FILES and not is_single:
            continue
        if is_single or _may_be_model(file, artifact.read_header):
            pinned = f"{artifact.pinned_uri}/{file}".removesuffix("/")
            notes = (f"{uri}: using {pinned}",)
            yield ResolvedModel(file=pinned, name=str(name), is_optional=not is_single, notes=notes)
        elif not any(file.startswith(other) for other in files if other != file):
            yield ResolvedModel(notes=(f"skipped {file!r} of {uri} (not a supported model file)",))


def _may_be_model(file: str, read_header: Callable[[str], bytes]) -> bool:
    """Return whether a remote file is worth downloading. Suffixes such as .txt and .json do not show that."""
    if PurePosixPath(file).suffix.lower() in (*model_suffixes(), *SAVED_OBJECT_SUFFIXES):
        return True
    header = read_header(file)
    return is_model_header(header) or is_pickle_header(header)


def _resolve_bucket(uri: str) -> list[ResolvedModel]:
    """Return the file that the URI names, or the models of a folder or a glob in natural order."""
    folder = list_bucket(uri)
    if folder is None:
        return [ResolvedModel(file=uri, name=_name_object(uri))]
    models = [_resolve_object(folder, file) for file in sorted(folder.sizes, key=natural_key)]
    if not any(model.file for model in models):
        raise ModelUnavailableError(
            f"{redact_uri(uri)}: no model found; expected {', '.join(model_suffixes())} files, "
            f"got {format_names(list(folder.sizes))}"
        )
    return models


def _resolve_object(folder: BucketFolder, file: str) -> ResolvedModel:
    """Return a file of a bucket as a model, as a note that it is skipped, or empty if it is part of another model."""
    uri = f"{folder.uri}/{file}"
    path = PurePosixPath(file)
    if any(part.startswith(".") for part in path.parts):
        return ResolvedModel(notes=(f"skipped {uri!r} (hidden)",))
    if path.name == MODEL_FILE:
        parent = uri.rpartition("/")[0]
        return resolve_mlflow_folder(parent, parent.rpartition("/")[2])

    is_in_mlflow_model = any(str(parent / MODEL_FILE) in folder.sizes for parent in path.parents)
    weights = re.fullmatch(r"(?P<model>.+)[._]data[._\d]*", file)
    is_external_data = weights is not None and weights["model"] in folder.sizes
    if is_in_mlflow_model or is_external_data or path.name in METADATA_FILES:
        return ResolvedModel()
    # As on a disk, a file that a glob matches must be a model, so a damaged fold is an error.
    is_required = file in folder.matches
    if is_required or _may_be_model(file, folder.read_header):
        return ResolvedModel(file=uri, name=_name_object(uri), is_optional=not is_required)
    return ResolvedModel(notes=(f"skipped {uri!r} (not a supported model file)",))


def _name_object(uri: str) -> str:
    parts = urlsplit(uri)
    return f"{parts.hostname}{unquote(parts.path)}"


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


def resolve_mlflow_uri(uri: str) -> ResolvedModel:
    """Resolve a ``models:/`` or ``runs:/`` URI to the file of the model that it names now.

    Raises:
        EnsembleError: The server does not know the model, or its flavor or artifact store is unsupported.
        OSError: A network error.
    """
    location = locate_model(uri)
    model = resolve_mlflow_folder(location.folder, location.name)
    return model.model_copy(
        update={"notes": (f"{uri} is {location.identity}, in {redact_uri(location.folder)}", *model.notes)}
    )


def _to_stem(name: str) -> str:
    """Return a model's name without the characters that `init` reads as a folder or a file suffix."""
    return re.sub(r"[./]", "-", name)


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
    text = _read_file(path)
    try:
        document = yaml.safe_load(text)
        flavors = document["flavors"]
        flavor = next((flavor for flavor in _FILE_KEYS if flavor in flavors), None)
        if flavor is None:
            reason = f"its flavors are {', '.join(flavors)}; expected one of {', '.join(_FILE_KEYS)}"
            return ResolvedModel(guesses=(f"cannot use the MLflow model {where}: {reason}",))
        file = PurePosixPath(flavors[flavor][_FILE_KEYS[flavor]])
        columns = json.loads((document.get("signature") or {}).get("inputs") or "[]")
        inputs = tuple(_parse_mlflow_tensor(x) for x in columns if x["type"] == "tensor")
        names = [x["name"] for x in columns if x["type"] != "tensor" and "name" in x]
        notes = tuple(_list_mlflow_notes(where, document, columns))
        guesses = tuple(_list_mlflow_guesses(where, document, flavor))
    except (yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise ModelInvalidError(f"{where}: not a valid MLmodel file; save or download the model again") from error
    if file.is_absolute() or ".." in file.parts:
        raise ModelInvalidError(f"{where}: the model's file is outside its folder; save the model again")
    if flavor == "pytorch":
        file /= "model.pt2" if _exists(f"{folder}/{file}/model.pt2") else "model.pth"
    # The files of the other flavors are stable across versions.
    pins, version_notes = _read_mlflow_versions(folder, flavors) if flavor == "sklearn" else ((), ())
    return ResolvedModel(
        trained_with=pins,
        file=f"{folder}/{quote(str(file)) if folder.startswith(('http://', 'https://')) else file}",
        name=_to_stem(name),
        inputs=inputs,
        notes=(*notes, *version_notes),
        guesses=guesses,
        metadata={"feature_names": json.dumps(list(map(str, names)))} if names else {},
    )


def _read_file(location: str) -> bytes:
    if "://" not in location:
        with Path(location).open("rb") as file:
            return read_document(file, location)
    with open_remote(location) as (stream, *_):
        return read_document(stream, redact_uri(location))


def _read_mlflow_versions(folder: str, flavors: dict[str, Any]) -> tuple[Pins, tuple[str, ...]]:
    """Return the versions that MLmodel and requirements.txt declare, and a note on the lines that are not pins."""
    location = f"{folder}/requirements.txt"
    where = redact_uri(location) if "://" in location else location
    notes = []
    text = ""
    try:
        text = _read_file(location).decode("utf-8-sig", errors="replace")
    except (OSError, ModelUnavailableError):
        notes.append(f"{where} is missing or unreadable, so the versions in it are not recorded")

    pins, ignored_lines = parse_requirements(text)
    versions = {name: version for name, version in to_versions(pins).items() if not name.startswith("mlflow")}
    versions.setdefault(SCIKIT_LEARN, flavors["sklearn"].get("sklearn_version"))
    if isinstance(flavors.get("python_function"), dict):
        versions[PYTHON] = flavors["python_function"].get("python_version")

    if ignored_lines:  # only their numbers, because a URL may hold a password
        notes.append(f"{where}: ignored the lines that are not `name==version`: {reprlib.repr(ignored_lines)}")
    if len(versions) > MAX_PINS:
        notes.append(f"{where}: got {len(versions)} packages, of which only {MAX_PINS} are recorded")
    return make_pins(versions), tuple(notes)


def _list_mlflow_notes(where: str, document: Any, columns: Any) -> Iterator[str]:
    """Yield what an MLmodel file records that is not applied, and that changes no prediction of MLflow's."""
    if any(column["type"] not in ("tensor", "double") for column in columns):
        yield f"{where}: the types of its signature are not enforced; they come from the model and from --data"
    if document.get("metadata"):
        yield f"{where}: its metadata {format_names(map(str, document['metadata']))} is not applied"


def _list_mlflow_guesses(where: str, document: Any, flavor: str) -> Iterator[str]:
    """Yield the settings with which `mlflow.pyfunc` may predict something else than the model's file does."""
    wrapper = document["flavors"].get("python_function") or {}
    remedy = "port that to a Python member, or pass the model's own file to confirm"
    loader = wrapper.get("loader_module", f"mlflow.{flavor}")
    if loader not in [f"mlflow.{name}" for name in _FILE_KEYS]:
        yield f"{where}: its loader {loader} does not run; {remedy}"
    function = wrapper.get("predict_fn", "predict")
    if function not in ("predict", "predict_proba"):
        yield f"{where}: its predict function `{function}` is not applied; {remedy}"
    parameters = json.loads((document.get("signature") or {}).get("params") or "[]")
    if parameters:
        yield f"{where}: its parameters {format_names(x['name'] for x in parameters)} are not applied; {remedy}"


def _parse_mlflow_tensor(tensor: Any) -> TensorSignature:
    spec = tensor["tensor-spec"]
    name = spec["dtype"].upper().replace("FLOAT", "FP")
    datatype = Datatype(name) if name in Datatype.__members__ else None
    return TensorSignature(name=tensor.get("name"), datatype=datatype, shape=spec["shape"])


def _exists(location: str) -> bool:
    if "://" not in location:
        return Path(location).exists()
    with contextlib.suppress(FileNotFoundError, RejectedDownloadError), open_remote(location):
        return True
    return False


_DEFAULT_FILES = ("model.onnx", "model.pt", "model.pt2", "xgboost.json", "xgboost.ubj", "model.txt")
_DATATYPES = ("INVALID", "STRING", *(datatype.value for datatype in Datatype if datatype is not Datatype.BYTES))
_MESSAGES = {
    "Config": (
        "string platform; string backend; int32 max_batch_size; string default_model_filename; Tensor[] input; "
        "Tensor[] output; VersionPolicy version_policy; Pipeline ensemble_scheduling; Parameter[] parameters"
    ),
    "Tensor": "string name; DataType data_type; int64[] dims; Reshape reshape; string label_filename",
    "Reshape": "int64[] shape",
    "VersionPolicy": "Versions specific",
    "Versions": "int64[] versions",
    "Pipeline": "Step[] step",
    "Step": "string model_name",
    "Parameter": "string key",
}
"""The fields of Triton's ModelConfig that matter here. The text format needs their names, but not their numbers."""
_LIST_WITHOUT_COLON = re.compile(r"""("(?:\\.|[^"\\\n])*"|'(?:\\.|[^'\\\n])*'|#.*)|(?<=\w)(?=\s*\[)""")
"""Matches a string, a comment, or the place of the optional colon in ``instance_group [``. Without that colon, protobuf
cannot skip an unknown field."""


def resolve_triton_model(folder: Path) -> ResolvedModel:
    """Return the file that Triton would serve from a model's folder, or the reason why there is none.

    Raises:
        ModelInvalidError: `config.pbtxt` is invalid.
        OSError: A file is unreadable.
    """
    config = _read_config(folder / "config.pbtxt")
    if config.platform == "ensemble":
        steps = ", ".join(step.model_name for step in config.ensemble_scheduling.step)
        guess = (
            f"{folder} is a Triton pipeline ({steps}), which is not carried over: every member receives the request's "
            "inputs; add preprocessing as `prepare`, and pass the members' folders to confirm"
        )
        return ResolvedModel(guesses=(guess,))
    versions = {int(x.name): x for x in folder.iterdir() if x.is_dir() and re.fullmatch(r"0|[1-9][0-9]*", x.name)}
    chosen = max(config.version_policy.specific.versions or versions, default=None)
    if chosen not in versions:
        return _skip(folder, f"it has no folder for version {chosen or 1}")
    entries = [entry for entry in versions[chosen].iterdir() if not entry.name.startswith(".")]
    if config.backend == "python" or [entry.name for entry in entries] == ["model.py"]:
        return _skip(folder, "it uses Triton's Python backend; port it to `format: Python`")
    names = [config.default_model_filename] if config.default_model_filename else _DEFAULT_FILES
    found = [entry for name in names for entry in entries if entry.name == name]
    if not found:
        listed = ", ".join(sorted(entry.name for entry in entries)[:5]) or "no files"
        return _skip(folder, f"version {chosen} has {listed}; expected one of {', '.join(names)}")
    file = found[0] / "model.onnx" if found[0].is_dir() else found[0]
    others = ", ".join(str(versions[version]) for version in sorted(versions) if version != chosen)
    kind = "older" if chosen == max(versions) else "other"
    notes = [f"skipped {others} ({kind} version in a Triton model repository)"] if others else []
    if config.parameters:
        notes.append(f"{folder}: the Triton parameters {', '.join(x.key for x in config.parameters)} are ignored")
    # The PyTorch backend orders inputs by the index in names such as INPUT__0.
    inputs = sorted(config.input, key=lambda x: int(index[1]) if (index := re.search(r"__(\d+)$", x.name)) else 0)
    return ResolvedModel(
        file=str(file),
        name=_to_stem(folder.resolve().name),
        inputs=tuple(_parse_triton_tensor(tensor, config.max_batch_size) for tensor in inputs),
        metadata=_read_labels(folder, config),
        notes=tuple(notes),
    )


def _skip(folder: Path, reason: str) -> ResolvedModel:
    return ResolvedModel(guesses=(f"cannot use the Triton model {folder}: {reason}",))


def _parse_triton_tensor(tensor: Any, max_batch_size: int) -> TensorSignature:
    """Convert an input. Its `dims` include the batch axis only if Triton does not batch the model."""
    dims = tuple(tensor.reshape.shape if tensor.HasField("reshape") else tensor.dims)
    name = _DATATYPES[tensor.data_type]
    datatype = None if name == "INVALID" else Datatype("BYTES" if name == "STRING" else name)
    return TensorSignature(name=tensor.name, datatype=datatype, shape=(-1, *dims) if max_batch_size else dims or None)


def _read_labels(folder: Path, config: Any) -> dict[str, str]:
    """Return the class names of the only label file, in the form of `ModelEvidence.metadata`."""
    files = {folder / tensor.label_filename for tensor in config.output if tensor.label_filename}
    if len(files) != 1:
        return {}
    return {"names": json.dumps(dict(enumerate(_read_text(files.pop()).rstrip().splitlines())))}


def _read_text(path: Path) -> str:
    with path.open("rb") as file:
        return "\n".join(read_document(file, str(path)).decode("utf-8-sig", errors="replace").splitlines())


def _read_config(path: Path) -> Any:
    """Parse a `config.pbtxt`. Triton does not require the file, so a missing one is empty."""
    from google.protobuf import text_format

    text = _LIST_WITHOUT_COLON.sub(lambda found: found[1] or ":", _read_text(path)) if path.exists() else ""
    try:
        return text_format.Parse(text, _build_config_class()(), allow_unknown_field=True)
    except (text_format.ParseError, RecursionError) as error:
        detail = " ".join(str(error).split())[:300]
        raise ModelInvalidError(f"{path}: invalid Triton model configuration: {detail}") from error


@cache
def _build_config_class() -> Any:
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

    file = descriptor_pb2.FileDescriptorProto(name="triton.proto")
    datatypes = [{"name": f"TYPE_{name}", "number": i} for i, name in enumerate(_DATATYPES)]
    file.enum_type.add(name="DataType", value=datatypes)
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        for number, (kind, field) in enumerate(map(str.split, fields.split(";")), 1):
            base = kind.removesuffix("[]")
            typed = {"type": f"TYPE_{base.upper()}"} if base.islower() else {"type_name": base}
            label = "LABEL_OPTIONAL" if base == kind else "LABEL_REPEATED"
            message.field.add(name=field, number=number, label=label, **typed)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Config"))
