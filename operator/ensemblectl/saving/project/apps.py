"""Reads the arguments that name a web app, and recognizes the usual mistakes in them."""

from __future__ import annotations

import ast
import inspect
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from types import ModuleType
from typing import Any

from pydantic import ValidationError

from ensemble_runtime.config.transforms.functions import FORM_TYPE, JSON_TYPE, MULTIPART_TYPE, AppOptions
from ensemble_runtime.programs.functions.apps.interfaces import has_app_arguments
from ensemble_runtime.programs.functions.apps.posting import AppResponseError
from ensemble_runtime.programs.functions.project.entry import UI_FRAMEWORKS, describe_ui_framework, list_apps
from ensemble_runtime.programs.functions.project.index import Entry
from ensemblectl.data.files import read_bytes
from ensemblectl.data.readers.opening import open_content
from ensemblectl.data.sources import Source
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.packing.credentials import has_sensitive_name
from ensemblectl.saving.reading.data_files import DataFiles, read_data

_VARIABLE = re.compile(r"\$\{?(\w+)")
_CREDENTIAL_HEADERS = ("authorization", "cookie", "proxy-authorization")
_REQUEST_ARGUMENTS = ("request", "req")
_QUERY = re.compile(r"""\??[^\s,;=&"{\[]+=""")
_MAX_QUERY_CHARACTERS = 4096
_HOST_ERROR = re.compile(rb"invalid host|host .* not trusted", re.IGNORECASE)
"""The messages of Starlette and of Werkzeug."""
_WEB_FRAMEWORKS = ("django", "fastapi", "flask", "starlette")
"""With one of these, a module may mount a UI in a real web app."""


def parse_headers(lines: Sequence[str]) -> dict[str, str]:
    """Return headers that are written as for curl.

    Raises:
        SaveError: One has no colon.
    """
    headers = {}
    for line in lines:
        name, colon, value = line.partition(":")
        if not colon:
            raise SaveError("--header: expected NAME: VALUE, such as 'Content-Type: text/csv'")
        headers[name] = value
    return headers


def read_app_options(path: str | None, headers: Mapping[str, str], method: str | None = None) -> AppOptions:
    """Return how records are posted.

    Raises:
        SaveError: The path is missing, the method is unknown, or a header is invalid or holds a credential.
    """
    if not path:
        raise SaveError("--app needs --path, the route to which your clients post, such as /predict")
    values = {name.strip().lower(): value.strip() for name, value in headers.items()}
    for name, value in values.items():
        is_credential = name in _CREDENTIAL_HEADERS or has_sensitive_name(name.replace("-", "_"))
        if is_credential and not _VARIABLE.search(value):
            remedy = f"name an environment variable instead, in single quotes, as in '{name}: $APP_KEY'"
            raise SaveError(f"--header: the folder would hold the value of {name}; {remedy}")
    content_type = values.pop("content-type", None) or JSON_TYPE
    is_query = _is_get(method or "POST")
    if content_type.lower().startswith((FORM_TYPE, MULTIPART_TYPE)):
        content_type = content_type.lower().partition(";")[0].strip()
    target = re.sub(r"^https?://[^/]*", "", path.strip())
    try:
        return AppOptions(
            path=f"/{target.removeprefix('/')}",
            method="GET" if is_query else "POST",
            content_type=JSON_TYPE if is_query else content_type,
            headers=values,
        )
    except ValidationError as error:
        option = "--path" if error.errors()[0]["loc"][0] == "path" else "--header"
        raise SaveError(f"{option}: it has a character that HTTP does not allow there, or is too long") from None


def _is_get(method: str) -> bool:
    if method.upper() not in ("GET", "POST"):
        raise SaveError(f"--method: got '{method}', expected GET or POST")
    return method.upper() == "GET"


def list_header_variables(options: AppOptions | None) -> list[str]:
    """Return the environment variables that the headers name."""
    return [] if options is None else _VARIABLE.findall(" ".join(options.headers.values()))


def check_header_variables(options: AppOptions | None) -> None:
    """Raise `SaveError` if the headers name a variable that is not set. The app's import may have loaded a `.env`."""
    for name in list_header_variables(options):
        if name not in os.environ:
            raise SaveError(f"--header: the environment variable {name} is not set; export it")


def read_bodies(path: Path, options: AppOptions) -> DataFiles:
    """Return the records of `data`. For a media type such as text/csv, each line is a body as it is.

    For GET, the lines may be queries.

    Raises:
        EnsembleError: The records cannot be read.
    """
    has_fields = options.posts_json or options.content_type in (FORM_TYPE, MULTIPART_TYPE)
    if options.method == "GET":
        has_fields = not _has_queries(path)
    if has_fields or path.is_dir():
        return read_data(path, is_batched=False)
    source = Source.from_bytes(read_bytes(path), str(path))
    with source.open_stream() as stream:
        lines = open_content(stream, source.name, None, is_streamed=True).lines
        texts = [line.rstrip("\r\n") for line in lines if line.strip()]
    return DataFiles([path], texts)


def _has_queries(path: Path) -> bool:
    with suppress(OSError), path.open(errors="replace") as file:
        return _QUERY.match(file.readline(_MAX_QUERY_CHARACTERS)) is not None
    return False


def advise_on_response(error: BaseException | None, options: AppOptions | None) -> str | None:
    """Return the option that remedies an app's error response, if its cause is evident."""
    if not isinstance(error, AppResponseError) or options is None:
        return None
    response = error.response
    other_method = "POST" if options.method == "GET" else "GET"
    if response.status == HTTPStatus.METHOD_NOT_ALLOWED and other_method in response.find_header(b"allow"):
        return f"the route takes {other_method}, so pass --method {other_method}"
    if response.status != HTTPStatus.BAD_REQUEST or "host" in options.headers:
        return None
    host = _find_django_host()
    if host is None and not _HOST_ERROR.search(response.body):
        return None
    return f"the app does not allow the host localhost, so pass --header 'Host: {host or 'NAME'}' with its public name"


def _find_django_host() -> str | None:
    """Return a name that Django allows, if the app is Django's and does not allow localhost."""
    if "django.http.request" not in sys.modules:
        return None
    settings = sys.modules["django.conf"].settings
    if not settings.configured or (settings.DEBUG and not settings.ALLOWED_HOSTS):
        return None
    if sys.modules["django.http.request"].validate_host("localhost", settings.ALLOWED_HOSTS):
        return None
    return str(next(iter(settings.ALLOWED_HOSTS), "NAME")).removeprefix(".")


def reject_ui_script(entry: Entry) -> None:
    """Raise `SaveError` if the app is a UI of Gradio or Streamlit. Its import could start their server, and not end."""
    if entry.app is None:
        return
    module = _parse_module(entry)
    imported: set[str] = set()
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            imported.update(alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            imported.add((node.module or "").partition(".")[0])
    frameworks = imported.intersection(UI_FRAMEWORKS)
    if frameworks and imported.isdisjoint(_WEB_FRAMEWORKS):
        raise SaveError(f"app: {describe_ui_framework(min(frameworks))}")


def _parse_module(entry: Entry) -> ast.Module:
    """Return the syntax tree of the entry's module, or an empty one."""
    for folder in entry.import_paths:
        with suppress(OSError, SyntaxError, ValueError):
            return ast.parse(Path(folder, f"{entry.module.replace('.', '/')}.py").read_bytes())
    return ast.Module([], [])


def suggest_app(function: Any, modules: Iterable[ModuleType]) -> str | None:
    """Return the error for a `predict` that has failed because it is a web app or a view, or else None."""
    for name, app in _list_named_apps(modules):
        if app is function:
            return _format_suggestion("a web app", name, "/predict")
        paths = [path for path, view in _list_routes(app) if inspect.unwrap(view) is inspect.unwrap(function)]
        if paths and not _takes_record(function):
            return _format_suggestion("a view of a web app", name, paths[0])
    if has_app_arguments(function):
        return _format_suggestion("a web app", "MODULE:APP", "/predict")
    if _takes_request(function):  # a view of Django, whose app is in another module
        return _format_suggestion("a view of a web app", "MODULE:APP", "/predict")
    return None


def _format_suggestion(kind: str, app: str, path: str) -> str:
    command = f"ensemblectl save FOLDER --app {app} --path {path} --data BODIES.jsonl"
    return f"predict: got {kind}, expected a function of one record; save the whole app with `{command}`"


def _list_named_apps(modules: Iterable[ModuleType]) -> Iterator[tuple[str, Any]]:
    for module in modules:
        for name, app in list_apps(module).items():
            yield f"{module.__name__}:{name}", app


def _list_routes(app: Any) -> Iterator[tuple[str, Any]]:
    """Yield the paths and the views of Flask, and of Starlette and FastAPI."""
    if hasattr(app, "url_map") and hasattr(app, "view_functions"):
        for rule in app.url_map.iter_rules():
            yield rule.rule, app.view_functions.get(rule.endpoint)
    for route in getattr(app, "routes", None) or ():
        yield getattr(route, "path", "/predict"), getattr(route, "endpoint", None)


def _takes_record(function: Any) -> bool:
    """A handler of FastAPI may take one pydantic model, and its own error then says more."""
    parameters = list(inspect.signature(function).parameters.values())
    return len(parameters) == 1 and hasattr(parameters[0].annotation, "model_validate")


def _takes_request(function: Any) -> bool:
    if not inspect.isfunction(function):
        return False
    reads_http = not {"body", "POST", "GET", "method"}.isdisjoint(inspect.unwrap(function).__code__.co_names)
    return reads_http and next(iter(inspect.signature(function).parameters), None) in _REQUEST_ARGUMENTS
