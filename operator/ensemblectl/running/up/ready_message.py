"""Announces a ready server, with commands that the user can copy to send a first request."""

from __future__ import annotations

import json
import shlex

from ensemble_runtime.config import RuntimeConfig, Serving
from ensemble_runtime.config.example_requests import (
    build_v1_example,
    build_v2_example,
    can_build_example,
    has_named_columns,
)
from ensemble_runtime.config.transforms.base import ItemSignature
from ensemble_runtime.config.transforms.functions import MULTIPART_TYPE, AppOptions
from ensemble_runtime.config.transforms.spec import find_app_options
from ensemblectl.clients.gateway.server import API_KEY_VARIABLE

_MAX_EXAMPLE_VALUES = 256
"""An example with more values in an input is too long for a terminal."""


def ready_message(config: RuntimeConfig, url: str) -> str:
    """Return the message that announces a ready server, with example commands."""
    app = find_app_options(config)
    location = f"{url}, with a web UI" if config.serving.page and app is None else url
    key_hint = f", with an API key in {API_KEY_VARIABLE}" if config.serving.api_keys else ""
    lines = [f"'{config.name}' is ready at {location}"]
    if app is not None:
        lines.append(_describe_own_ports(config.serving, url))
    lines.append(f"Ctrl-C stops it. In another terminal{key_hint}:")
    commands = _list_example_commands(config, url) if app is None else [_format_app_command(config.serving, app, url)]
    return "\n".join([*lines, *(f"  {command}" for command in commands)])


def _describe_own_ports(serving: Serving, url: str) -> str:
    origin = url.rpartition(":")[0]
    metrics = f"Its metrics are at http://{origin.partition('://')[2]}:{serving.metrics_port}/metrics"
    return f"{metrics}, and its web UI at {origin}:{serving.page_port}" if serving.page else metrics


def _format_app_command(serving: Serving, app: AppOptions, url: str) -> str:
    command = f"curl -s {_curl_options(serving)}{shlex.quote(url + app.path)}"
    if app.method == "GET":
        return f"{command} -G -d NAME=VALUE"
    if app.content_type == MULTIPART_TYPE:
        return f"{command} -F FIELD=@FILE"
    return f"{command} -H {shlex.quote(f'Content-Type: {app.content_type}')} --data-binary @BODY"


def _list_example_commands(config: RuntimeConfig, url: str) -> list[str]:
    signature = config.request_signature
    curl = f"curl -s {_curl_options(config.serving)}{url}"
    infer = f"{curl}/v2/models/{config.model_name}/infer"
    if any(spec.media_types for spec in signature.inputs):
        return _list_file_commands(signature, url, infer)
    suffix = "csv" if any(spec.text or spec.columns for spec in signature.inputs) else "npy"
    commands = [f"ensemblectl bench {url}", f"ensemblectl predict {url} --data ROWS.{suffix}"]
    is_table = any(has_named_columns(spec) for spec in signature.inputs)
    has_example = can_build_example(config, _MAX_EXAMPLE_VALUES)
    if is_table and has_example:
        commands.append(f"{curl}/v1/models/{config.model_name}:predict -d {_quote_json(build_v1_example(config))}")
    elif is_table:
        commands.append(f"{curl}/openapi.json")
    elif has_example:
        commands.append(f"{infer} -d {_quote_json(build_v2_example(config))}")
    return commands


def _list_file_commands(signature: ItemSignature, url: str, infer: str) -> list[str]:
    file_inputs = [spec for spec in signature.inputs if spec.media_types]
    returns_files = any(spec.is_file for spec in signature.outputs)
    save = " --save RESULTS" if returns_files else ""
    if len(file_inputs) < len(signature.inputs):
        names = ", ".join(spec.name for spec in file_inputs)
        return [
            f"ensemblectl bench {url} --data ROWS.csv",
            f"ensemblectl predict {url} --data ROWS.csv{save}  # with paths in {names}",
        ]
    commands = [f"ensemblectl bench {url} --data FOLDER", f"ensemblectl predict {url} --data FOLDER{save}"]
    if len(file_inputs) == 1:
        media_types = file_inputs[0].media_types
        assert media_types
        file = "PHOTO.jpg" if media_types[0].startswith("image/") else "FILE"
        commands.append(f"{infer} --data-binary @{file}" + (" -o RESULT" if returns_files else ""))
    return commands


def _curl_options(serving: Serving) -> str:
    ca_option = "" if serving.tls is None else f"--cacert {shlex.quote(str(serving.tls.certificate_file))} "
    return ca_option + (f'-H "Authorization: Bearer ${API_KEY_VARIABLE}" ' if serving.api_keys else "")


def _quote_json(document: object) -> str:
    """Return a document as one word of a POSIX shell. It is ASCII, so a name cannot hold a terminal's control codes."""
    return shlex.quote(json.dumps(document, separators=(",", ":")))
