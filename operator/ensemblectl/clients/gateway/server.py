"""Discovers the model on an Open Inference Protocol v2 server, and reads its metadata, readiness and statistics."""

from __future__ import annotations

import json
import os
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config import ColumnType, Datatype, TensorSpec
from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.config.explanation import list_explained_columns
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.spec import can_return_members, find_app_options, name_record_results
from ensemble_runtime.errors import DataError
from ensemblectl.errors import ServerRefusedError, ServerUnreachableError
from ensemblectl.util.manifests.files import read_manifest

API_KEY_VARIABLE = "ENSEMBLES_KEY"
"""Environment variable that holds the API key; an option would be visible in the process list."""

RETRY_STATUSES = frozenset((HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE))
"""Backpressure statuses; the client retries after the delay in `Retry-After`."""

HEADER_LENGTH = "Inference-Header-Content-Length"

_TIMEOUT_SECONDS = 10.0
_APP_REMEDY = (
    "send its own requests with curl, an HTTP load generator or `verify --requests`, or pass its manifest to `predict` "
    "or `score`"
)


@dataclass(frozen=True)
class TensorMetadata:
    """A tensor as the server describes it. The shape omits the batch axis; -1 marks a variable dimension."""

    name: str
    datatype: Datatype
    shape: tuple[int, ...]
    max_length: int | None = None
    """Upper bound of each variable dimension, if reported."""
    max_bytes: int | None = None
    """Upper bound of a text element's size, if reported."""
    examples: tuple[str, ...] = ()
    """Valid example texts, for an input that rejects arbitrary text."""
    columns: tuple[str, ...] = ()
    """The column names of a tabular input, if reported."""
    column_types: tuple[ColumnType, ...] = ()
    """The type of each column, if reported."""
    media_types: tuple[str, ...] = ()
    """The types of the files that a client may send instead of the tensor. A BYTES input accepts only files."""
    literal_values: Mapping[str, Sequence[str]] | None = None
    """By column, the words such as None that are not null in a CSV file."""
    allow_infinity: bool = False
    is_json: bool = False
    """Whether each element is the text of a JSON value."""
    json_only_keys: tuple[str, ...] = ()
    """The keys that saved functions read, and that no tensor holds."""


@dataclass(frozen=True)
class ServedModel:
    """The address and metadata of a served ensemble."""

    base: str
    """http://host:port"""
    model: str
    inputs: tuple[TensorMetadata, ...]
    max_rows: int
    """Maximum number of rows per request."""
    predicted_rows_per_second: float | None
    """The plan's predicted throughput, if reported."""
    predicted_members_per_row: float | None = None
    """The plan's expected number of members per row, for a cascade."""
    classes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Class names along the last dimension of each output, if reported."""
    outputs: Mapping[str, TensorSpec] = field(default_factory=dict)
    """The declaration of each output, if reported."""
    transforms: tuple[str, ...] = ()
    """The types of the ensemble's transforms. With any, a row of a request is an item, such as a photo."""
    can_return_members: bool = True
    """False if a transform merges the outputs, so that those of single members are not available."""
    max_body_bytes: int | None = None
    """The limit on the size of a request, if reported."""
    explained_columns: tuple[str, ...] = ()
    """The columns of an explanation; none unless the ensemble has a background."""
    record_results: str | None = None
    """Set if saved functions get each JSON record as it is sent; see `name_record_results`."""

    @property
    def takes_records(self) -> bool:
        """Whether the rows of a table are sent as JSON records, and not as tensors. Files need tensors."""
        return self.record_results is not None and not self.takes_files and not self.file_outputs

    @property
    def record_keys(self) -> list[str]:
        """The keys of the records in the sample of saved functions."""
        keys: list[str] = []
        for tensor in self.inputs:
            keys += tensor.columns or (tensor.name,)
        return keys

    @property
    def takes_files(self) -> bool:
        """Whether an input accepts files."""
        return any(tensor.media_types for tensor in self.inputs)

    @property
    def takes_only_files(self) -> bool:
        """Whether all inputs accept files, so that an item needs no table."""
        return all(tensor.media_types for tensor in self.inputs)

    @property
    def file_outputs(self) -> dict[str, tuple[str, ...]]:
        """The media types of each output that is a file."""
        specs = (spec for spec in self.outputs.values() if isinstance(spec, ItemSpec) and spec.is_file)
        return {spec.name: spec.media_types or () for spec in specs}

    @property
    def json_outputs(self) -> list[str]:
        """The outputs that are JSON texts."""
        specs = [spec for spec in self.outputs.values() if isinstance(spec, ItemSpec)]
        return [spec.name for spec in specs if spec.is_json]

    @property
    def has_varying_results(self) -> bool:
        """Whether a transform returns results whose size depends on the item."""
        has_variable_shape = not all(spec.fixed for spec in self.outputs.values())
        return bool(self.transforms) and (has_variable_shape or bool(self.file_outputs))

    @property
    def default_outputs(self) -> tuple[str, ...]:
        """The outputs that are returned if a request names none."""
        specs = self.outputs.values()
        return tuple(spec.name for spec in specs if not (isinstance(spec, ItemSpec) and spec.on_request))

    def select_outputs(self, included: Sequence[str]) -> tuple[str, ...]:
        """Return the outputs that a request must name to get `included` beside the default ones; none if it is empty.

        Raises:
            DataError: The model has no such output.
        """
        if not included:
            return ()
        for name in included:
            if name not in self.outputs:
                raise DataError(f"include: got '{name}', expected one of the outputs {', '.join(self.outputs)}")
        return tuple(dict.fromkeys((*self.default_outputs, *included)))

    def check_parameters(self, parameters: Mapping[str, object]) -> None:
        """Raise `DataError` if the server would reject every request with these parameters."""
        needs_members = parameters.get("return_members") or parameters.get("disagreement")
        if needs_members and not self.can_return_members:
            raise DataError(
                f"the transforms of '{self.model}' merge its outputs, so the members' own outputs and their "
                "disagreement are not available; remove the option. Unless the rule is Transform, "
                "`ensemblectl evaluate` compares the members"
            )

    @property
    def infer_path(self) -> str:
        """The URL path of the inference endpoint."""
        return f"/v2/models/{quote(self.model)}/infer"


def discover_model(url: str, model: str | None = None) -> ServedModel:
    """Fetch the metadata of a served model.

    Args:
        url: http://host:port, optionally followed by /v2/models/NAME.
        model: The model name; by default the one in the URL, or else the server's only model.

    Raises:
        DataError: The URL is invalid.
        ServerUnreachableError: The connection failed.
        ServerRefusedError: The server does not have the model, or does not implement the protocol.
    """
    base, named = _split_url(url)
    model = model or named or _only_model(base)
    path = f"/v2/models/{quote(model)}"
    metadata, settings = get_json(base, path), get_json(base, f"{path}/config")
    try:
        parameters = {name: value.get("string_value") for name, value in settings.get("parameters", {}).items()}
        inputs = tuple(_parse_tensor(document, parameters) for document in metadata["inputs"])
        predictions = (parameters.get(f"predicted_{name}") for name in ("rows_per_second", "members_per_row"))
        rate, members = (float(prediction) if prediction else None for prediction in predictions)
        class_lists = (
            (name.partition(".")[2], text) for name, text in parameters.items() if name.startswith("classes.")
        )
        classes = {output: _parse_names(text) for output, text in class_lists}
        specs = (_parse_output(text) for name, text in parameters.items() if name.startswith("output."))
        outputs = {spec.name: spec for spec in specs if spec is not None}
        return ServedModel(
            base,
            model,
            inputs,
            int(settings["max_batch_size"]),
            rate,
            members,
            classes,
            outputs,
            transforms=_parse_transforms(parameters),
            can_return_members=parameters.get("return_members") != "false",
            max_body_bytes=_parse_limit(parameters.get("max_body_bytes")),
            explained_columns=_parse_names(parameters.get("explanation.columns")),
            record_results=parameters.get("record_results"),
        )
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise ServerRefusedError(f"{base}{path}: the response is not model metadata ({error!r})") from error


def describe_model(name: str, spec: EnsembleSpec) -> ServedModel:
    """Return the metadata that an ensemble will report once it is served, without an address."""
    signature = spec.request_signature
    inputs = [
        TensorMetadata(
            name=tensor.name,
            datatype=tensor.datatype,
            shape=tensor.shape,
            max_length=tensor.max_length,
            max_bytes=tensor.max_bytes,
            examples=tuple(tensor.examples),
            columns=tensor.columns or (),
            column_types=tensor.column_types or (),
            media_types=tensor.media_types or (),
            literal_values=tensor.literal_values,
            allow_infinity=bool(tensor.allow_infinity),
            is_json=tensor.is_json,
            json_only_keys=tensor.json_only_keys or (),
        )
        for tensor in signature.inputs
    ]
    transforms = spec.transforms or ()
    return ServedModel(
        base="",
        model=name,
        inputs=tuple(inputs),
        max_rows=1,
        predicted_rows_per_second=None,
        outputs={tensor.name: tensor for tensor in signature.outputs},
        transforms=tuple(transform.type for transform in transforms),
        can_return_members=can_return_members(spec),
        explained_columns=tuple(list_explained_columns(signature.inputs)) if spec.explanation else (),
        record_results=name_record_results(spec),
    )


def restore_examples(server: ServedModel, spec: EnsembleSpec) -> ServedModel:
    """Return a model with the `examples` of its manifest. A server replaces private ones with synthetic values."""
    examples = {tensor.name: tuple(tensor.examples) for tensor in spec.request_signature.inputs}
    inputs = [replace(tensor, examples=examples.get(tensor.name) or tensor.examples) for tensor in server.inputs]
    return replace(server, inputs=tuple(inputs))


def read_progress(server: ServedModel, request_id: str) -> float | None:
    """Return the finished fraction of a running request, or None if this connection's gateway does not know it."""
    try:
        return float(get_json(server.base, f"/v2/ensemble/progress/{quote(request_id, safe='')}")["progress"])
    except (ServerRefusedError, ServerUnreachableError, LookupError, TypeError, ValueError):
        return None


def cascade_counts(server: ServedModel) -> tuple[int, int]:
    """Return a cascade's total rows and total member evaluations since start-up; zeros without a cascade."""
    path = f"/v2/models/{quote(server.model)}/stats"
    status, body = _send(server.base, path)
    try:
        stages = json.loads(body)["model_stats"][0].get("stages") or [] if status == HTTPStatus.OK else []
        rows = [int(stage["inference_count"]) for stage in stages]
        return max(rows, default=0), sum(n * len(stage["members"]) for n, stage in zip(rows, stages, strict=True))
    except (LookupError, TypeError, ValueError, AttributeError):
        return 0, 0  # other servers may report different statistics


def list_tuning_members(server: ServedModel) -> list[str]:
    """Return the members whose engines the server is about to switch."""
    status, body = _send(server.base, f"/v2/models/{quote(server.model)}/stats")
    try:
        return list(json.loads(body)["model_stats"][0]["update"]["tuning"]) if status == HTTPStatus.OK else []
    except (LookupError, TypeError, ValueError):
        return []  # nothing is postponed, or it is another kind of server


def read_speedups(server: ServedModel) -> dict[str, float]:
    """Return for each member that runs in-process how many times as fast as its model's own method it has been."""
    (statistics,) = get_json(server.base, f"/v2/models/{quote(server.model)}/stats")["model_stats"]
    return {cell["name"].partition("@")[0]: cell["speedup"] for cell in statistics["cells"] if "speedup" in cell}


def list_accelerated_estimators(server: ServedModel) -> list[str]:
    """Return the classes of the estimators without a member whose accelerated steps have computed some call."""
    (statistics,) = get_json(server.base, f"/v2/models/{quote(server.model)}/stats")["model_stats"]
    members = {cell["name"].partition("@")[0] for cell in statistics["cells"]}
    computed = {name for name, calls in statistics.get("calls", {}).items() if CallOutcome.SAMPLE.label in calls}
    return sorted(computed - members)


def _parse_output(text: str | None) -> TensorSpec | None:
    for spec_class in (TensorSpec, ItemSpec):
        with suppress(ValueError):
            return spec_class.model_validate_json(text or "")
    return None  # a newer server may have further fields; the output is then printed as plain values


def _parse_names(text: str | None) -> tuple[str, ...]:
    return tuple(json.loads(text or "[]"))


def _parse_limit(text: str | None) -> int | None:
    return int(text) if text else None


def _parse_transforms(parameters: Mapping[str, str | None]) -> tuple[str, ...]:
    listed = parameters.get("transforms")
    return tuple(listed.split(",")) if listed else ()


def _parse_tensor(document: Mapping[str, Any], parameters: Mapping[str, str | None]) -> TensorMetadata:
    name, shape = document["name"], tuple(document["shape"][1:])
    bounds = (parameters.get(f"{bound}.{name}") for bound in ("max_length", "max_bytes"))
    max_length, max_bytes = (int(bound) if bound else None for bound in bounds)
    examples, columns = (tuple(json.loads(parameters.get(f"{key}.{name}") or "[]")) for key in ("examples", "columns"))
    types = tuple(map(ColumnType, json.loads(parameters.get(f"column_types.{name}") or "[]")))
    media_types = tuple(json.loads(parameters.get(f"media_types.{name}") or "[]"))
    literal_values = json.loads(parameters.get(f"literal_values.{name}") or "null")
    allow_infinity = parameters.get(f"allow_infinity.{name}") == "true"
    datatype = Datatype(document["datatype"])
    return TensorMetadata(
        name,
        datatype,
        shape,
        max_length,
        max_bytes,
        examples,
        columns,
        types,
        media_types,
        literal_values,
        allow_infinity,
        is_json=bool(parameters.get(f"encoding.{name}")),
        json_only_keys=_parse_names(parameters.get(f"json_only_keys.{name}")),
    )


def get_json(base: str, path: str, *, own: bool = False) -> Any:
    """GET a JSON document. For `own`, see `is_ready`.

    Raises:
        ServerUnreachableError: The connection failed.
        ServerRefusedError: The status is not 200, or the body is not JSON.
    """
    return _parse_json(f"GET {base}{path}", *_send(base, path, own=own))


def post_json(base: str, path: str, document: object) -> Any:
    """POST a JSON document, and return the response; see `get_json`. Only the server limits the time."""
    return _parse_json(f"POST {path}", *_send(base, path, json.dumps(document).encode()))


def _parse_json(request: str, status: int, body: bytes) -> Any:
    if status != 200:
        raise ServerRefusedError(f"{request}: {format_http_error(status, body)}")
    try:
        return json.loads(body)
    except ValueError as error:
        raise ServerRefusedError(f"{request}: the response is not JSON; is this an inference server?") from error


def auth_headers() -> dict[str, str]:
    """Return the Authorization header for the API key in the environment, if one is set.

    Raises:
        DataError: The key contains invalid characters.
    """
    key = os.environ.get(API_KEY_VARIABLE, "").strip()
    if not (key.isascii() and key.isprintable()) or " " in key:
        raise DataError(f"{API_KEY_VARIABLE}: expected printable ASCII characters without spaces")
    return {"Authorization": f"Bearer {key}"} if key else {}


def is_ready(base: str, *, own: bool = False) -> bool:
    """Return whether the server is ready; `own` skips TLS verification, for a server that this process started."""
    try:
        return _send(base, "/v2/health/ready", own=own)[0] == 200
    except ServerUnreachableError:
        return False


def format_http_error(status: int, body: bytes) -> str:
    """Format an error response, with a hint about the API key for status 401."""
    try:
        message = json.loads(body)["error"]
    except (ValueError, LookupError, TypeError):
        message = body[:200].decode(errors="replace")
    hint = f"; set {API_KEY_VARIABLE} to your API key" if status == HTTPStatus.UNAUTHORIZED else ""
    return f"{status} {message}{hint}"


def _split_url(url: str) -> tuple[str, str | None]:
    parts = urlsplit(url)
    segments = [segment for segment in parts.path.split("/") if segment]
    if parts.scheme not in ("http", "https") or not parts.netloc or segments[:2] not in ([], ["v2", "models"]):
        raise DataError(f"got '{url}', expected http://HOST:PORT or http://HOST:PORT/v2/models/NAME")
    return f"{parts.scheme}://{parts.netloc}", segments[2] if len(segments) > 2 else None


def _only_model(base: str) -> str:
    status, body = _send(base, "/v2/models")
    if status == HTTPStatus.UNAUTHORIZED or status in RETRY_STATUSES:
        raise ServerRefusedError(f"GET {base}/v2/models: {format_http_error(status, body)}")
    try:
        models = json.loads(body)["models"]
    except (ValueError, LookupError, TypeError):  # a web app owns every path of its port
        raise ServerRefusedError(
            f"{base} lists no models (GET /v2/models: {status}); for a saved web app, {_APP_REMEDY}; "
            f"for another inference server, name a model: {base}/v2/models/NAME"
        ) from None
    if len(models) != 1:
        raise ServerRefusedError(f"{base} serves {', '.join(models) or 'nothing'}; name one: {base}/v2/models/NAME")
    return str(models[0])


def _send(base: str, path: str, body: bytes | None = None, *, own: bool = False) -> tuple[int, bytes]:
    parts, headers = urlsplit(base), auth_headers()
    timeout = _TIMEOUT_SECONDS if body is None else None
    connection: HTTPConnection
    if parts.scheme == "https":
        context = ssl._create_unverified_context() if own else None  # noqa: S323  # the server is our own child process
        connection = HTTPSConnection(parts.netloc, timeout=timeout, context=context)
    else:
        connection = HTTPConnection(parts.netloc, timeout=timeout)
    try:
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, HTTPException) as error:
        raise ServerUnreachableError(f"cannot connect to {base}: {error}") from error
    finally:
        connection.close()


def resolve_server(address: str, port: int) -> ServedModel:
    """Return the model at a URL or, for a manifest path, the model that localhost serves on `port`.

    Raises:
        EnsembleError: The manifest is invalid, or the ensemble is not served there.
    """
    if "://" in address:
        return discover_model(address)
    if not Path(address).exists():
        raise DataError(f"got '{address}', expected http://HOST:PORT or a manifest file; there is no such file")
    ensemble = read_manifest(Path(address)).ensemble
    if find_app_options(ensemble.spec) is not None:
        raise DataError(f"'{ensemble.metadata.name}' is a web app; {_APP_REMEDY}")
    scheme = "http" if ensemble.spec.serving.tls is None else "https"
    server = discover_model(f"{scheme}://127.0.0.1:{port}", ensemble.metadata.name)
    return restore_examples(server, ensemble.spec)
