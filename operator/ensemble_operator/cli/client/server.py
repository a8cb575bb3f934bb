"""A server of the Open Inference Protocol v2: where it is, what it serves, and whether it is ready."""

from __future__ import annotations

import json
import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any
from urllib.parse import quote, urlsplit

from ensemble_operator.cli.command_errors import DataError, ServerRefusedError, ServerUnreachableError
from ensemble_runtime.config import Datatype

API_KEY_VARIABLE = "ENSEMBLES_KEY"
"""The environment variable with the key that servers ask for: options stand in the list of processes."""

RETRY_STATUSES = frozenset((HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE))
"""There was no room for a request; `Retry-After` says when to try again."""

_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True)
class TensorMetadata:
    """An input or output as the server describes it, without the batch axis; -1 is variable."""

    name: str
    datatype: Datatype
    shape: tuple[int, ...]
    max_length: int | None = None
    """Upper bound of each variable dimension, if the server tells it."""
    max_bytes: int | None = None
    """The same of a text."""
    examples: tuple[str, ...] = ()
    """Texts that it takes, if it takes no others."""


@dataclass(frozen=True)
class ServedModel:
    """An ensemble that is being served."""

    base: str
    """http://host:port"""
    model: str
    inputs: tuple[TensorMetadata, ...]
    max_rows: int
    """Most rows of one request."""
    predicted_rows_per_second: float | None
    """What its plan promised, if it tells."""
    predicted_members_per_row: float | None = None
    """Of a cascade: how many its plan counts on."""
    classes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """By output what the places of its last dimension stand for, if the server tells."""

    @property
    def infer_path(self) -> str:
        """Where inference requests go."""
        return f"/v2/models/{quote(self.model)}/infer"


def discover_model(url: str, model: str | None = None) -> ServedModel:
    """Ask a server what it serves.

    Args:
        url: http://host:port, or with /v2/models/NAME behind it.
        model: The ensemble; by default the one in the URL, or else the only one there.

    Raises:
        DataError: The URL is none.
        ServerUnreachableError: There is no answer.
        ServerRefusedError: It does not serve this, or does not speak the protocol.
    """
    base, named = _split_url(url)
    model = model or named or _only_model(base)
    path = f"/v2/models/{quote(model)}"
    metadata, settings = get_json(base, path), get_json(base, f"{path}/config")
    try:
        facts = {name: value.get("string_value") for name, value in settings.get("parameters", {}).items()}
        inputs = tuple(_parse_tensor(document, facts) for document in metadata["inputs"])
        promises = (facts.get(f"predicted_{name}") for name in ("rows_per_second", "members_per_row"))
        rate, members = (float(promise) if promise else None for promise in promises)
        told = ((name.partition(".")[2], text) for name, text in facts.items() if name.startswith("classes."))
        classes = {output: tuple(json.loads(text or "[]")) for output, text in told}
        return ServedModel(base, model, inputs, int(settings["max_batch_size"]), rate, members, classes)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise ServerRefusedError(f"{base}{path}: the answer is not a model's metadata ({error!r})") from error


def cascade_counts(server: ServedModel) -> tuple[int, int]:
    """Of a cascade, since its start: the rows that came, and how often a member was asked for one; else zeros."""
    path = f"/v2/models/{quote(server.model)}/stats"
    status, body = _get(server.base, path)
    try:
        stages = json.loads(body)["model_stats"][0].get("stages") or [] if status == HTTPStatus.OK else []
        rows = [int(stage["inference_count"]) for stage in stages]
        return max(rows, default=0), sum(n * len(stage["members"]) for n, stage in zip(rows, stages, strict=True))
    except (LookupError, TypeError, ValueError, AttributeError):
        return 0, 0  # another server, which may have other statistics


def _parse_tensor(document: Mapping[str, Any], facts: Mapping[str, str | None]) -> TensorMetadata:
    name, shape = document["name"], tuple(document["shape"][1:])
    bounds = (facts.get(f"{bound}.{name}") for bound in ("max_length", "max_bytes"))
    longest, most = (int(bound) if bound else None for bound in bounds)
    examples = tuple(json.loads(facts.get(f"examples.{name}") or "[]"))
    return TensorMetadata(name, Datatype(document["datatype"]), shape, longest, most, examples)


def get_json(base: str, path: str) -> Any:
    """GET a JSON document.

    Raises:
        ServerUnreachableError: There is no answer.
        ServerRefusedError: The status is not 200, or the body no JSON.
    """
    status, body = _get(base, path)
    if status != 200:
        raise ServerRefusedError(f"GET {base}{path}: {format_http_error(status, body)}")
    try:
        return json.loads(body)
    except ValueError as error:
        raise ServerRefusedError(f"GET {base}{path}: the answer is no JSON; is this an inference server?") from error


def auth_headers() -> dict[str, str]:
    """The header with the key of the environment, if there is one.

    Raises:
        DataError: It can be no key.
    """
    key = os.environ.get(API_KEY_VARIABLE, "").strip()
    if not (key.isascii() and key.isprintable()) or " " in key:
        raise DataError(f"{API_KEY_VARIABLE}: expected one word of printable characters")
    return {"Authorization": f"Bearer {key}"} if key else {}


def is_ready(base: str, *, own: bool = False) -> bool:
    """Whether a server answers there and says that it is ready; `own`: one that this process started, by any name."""
    context = ssl._create_unverified_context() if own else None  # noqa: S323  # whoever has our port can be us alone
    try:
        return _get(base, "/v2/health/ready", context)[0] == 200
    except ServerUnreachableError:
        return False


def format_http_error(status: int, body: bytes) -> str:
    """What a refusal says, and what to do where it is about a key."""
    return f"{status} {_error_message(body)}" + (
        f"; set {API_KEY_VARIABLE} to it" if status == HTTPStatus.UNAUTHORIZED else ""
    )


def _error_message(body: bytes) -> str:
    """What an answer says of its failure."""
    try:
        return str(json.loads(body)["error"])
    except (ValueError, LookupError, TypeError):
        return body[:200].decode(errors="replace")


def _split_url(url: str) -> tuple[str, str | None]:
    parts = urlsplit(url)
    steps = [step for step in parts.path.split("/") if step]
    if parts.scheme not in ("http", "https") or not parts.netloc or not (not steps or steps[:2] == ["v2", "models"]):
        raise DataError(f"got '{url}', expected http://HOST:PORT or http://HOST:PORT/v2/models/NAME")
    return f"{parts.scheme}://{parts.netloc}", steps[2] if len(steps) > 2 else None


def _only_model(base: str) -> str:
    models = get_json(base, "/v2/models").get("models", [])
    if len(models) != 1:
        raise ServerRefusedError(f"{base} serves {', '.join(models) or 'nothing'}; name one: {base}/v2/models/NAME")
    return str(models[0])


def _get(base: str, path: str, context: ssl.SSLContext | None = None) -> tuple[int, bytes]:
    parts, headers = urlsplit(base), auth_headers()
    connection = (
        HTTPSConnection(parts.netloc, timeout=_TIMEOUT_SECONDS, context=context)
        if parts.scheme == "https"
        else HTTPConnection(parts.netloc, timeout=_TIMEOUT_SECONDS)
    )
    try:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read()
    except (OSError, HTTPException) as error:
        raise ServerUnreachableError(f"no server answers at {base}: {error}") from error
    finally:
        connection.close()
