"""`ensemblectl up`."""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ensemble_operator.cli.output import OutputFormat, emit
from ensemble_operator.client.server import API_KEY_VARIABLE
from ensemble_operator.data.sample import SampleFile
from ensemble_operator.local.foreground import Deployment, serve_manifest
from ensemble_operator.messages import note
from ensemble_operator.reports.optimization import suggest_optimization
from ensemble_operator.reports.plan_tables import render_plan
from ensemble_runtime.config import Datatype, Listen, RuntimeConfig, Serving, TensorSpec

_EXAMPLE_LENGTH = 4
"""Size of variable dimensions in the example request."""
_MAX_EXAMPLE_VALUES = 256


def serve(
    file: Path,
    host: str,
    port: int,
    profiles: Sequence[Path],
    *,
    verbose: bool,
    quick: bool,
    output: OutputFormat,
    data: SampleFile | None,
    watch: bool,
) -> None:
    """Run `serve_manifest`, and print the plan and the server's address."""

    def print_plan(deployment: Deployment) -> None:
        if output is OutputFormat.TABLE:
            emit(output, None, lambda: render_plan(deployment.plan, deployment.measured_rate))

    def print_address(deployment: Deployment, url: str) -> None:
        if output is not OutputFormat.TABLE:
            document = {"url": url, "plan": deployment.plan.document(), "provisional": deployment.is_provisional}
            document["startupSeconds"] = {
                stage.value: round(seconds, 2) for stage, seconds in deployment.startup_seconds.items()
            }
            if deployment.measured_rate:
                document["measuredRate"] = deployment.measured_rate
            emit(output, document, lambda: "")
        note(ready_message(deployment.config, url))

    serve_manifest(
        file,
        Listen(host=host, port=port),
        profiles,
        verbose=verbose,
        quick=quick,
        data=data,
        watch=watch,
        on_planned=print_plan,
        on_ready=print_address,
    )


def ready_message(config: RuntimeConfig, url: str) -> str:
    """Return the message that announces a ready server, with example commands."""
    location = f"{url}, with a web UI" if config.serving.page else url
    key_hint = f", with an API key in {API_KEY_VARIABLE}" if config.serving.api_keys else ""
    lines = ["", f"'{config.name}' is ready at {location} (Ctrl-C stops it). In another terminal{key_hint}:"]
    lines += [f"  {command}" for command in _list_example_commands(config, url)]
    return "\n".join([*filter(None, [suggest_optimization(config)]), *lines])


def _list_example_commands(config: RuntimeConfig, url: str) -> list[str]:
    signature = config.request_signature
    curl = f"curl -s {_curl_options(config.serving)}{url}/v2/models/{config.name}/infer"
    media_types = signature.inputs[0].media_types
    if media_types:
        file = "PHOTO.jpg" if media_types[0].startswith("image/") else "FILE"
        returns_files = any(spec.is_file for spec in signature.outputs)
        commands = [
            f"ensemblectl bench {url} --data FOLDER",
            f"ensemblectl predict {url} --data FOLDER" + (" --save RESULTS" if returns_files else ""),
        ]
        if len(signature.inputs) == 1:
            commands.append(f"{curl} --data-binary @{file}" + (" -o RESULT" if returns_files else ""))
        return commands
    suffix = "csv" if any(spec.text or spec.columns for spec in signature.inputs) else "npy"
    commands = [f"ensemblectl bench {url}", f"ensemblectl predict {url} --data ROWS.{suffix}"]
    request = _example_request(signature.inputs)
    if request is not None:
        commands.append(f"{curl} -d {shlex.quote(request)}")
    return commands


def _curl_options(serving: Serving) -> str:
    ca_option = "" if serving.tls is None else f"--cacert {shlex.quote(str(serving.tls.certificate_file))} "
    return ca_option + (f'-H "Authorization: Bearer ${API_KEY_VARIABLE}" ' if serving.api_keys else "")


def _example_request(specs: Sequence[TensorSpec]) -> str | None:
    """Return a JSON request with one row of zeros, or None if it is too long for a terminal."""
    inputs: list[dict[str, Any]] = []
    for tensor in specs:
        shape = [1, *(min(tensor.max_length, _EXAMPLE_LENGTH) if size == -1 else size for size in tensor.shape)]
        if (count := math.prod(shape)) > _MAX_EXAMPLE_VALUES:
            return None
        data = tensor.texts(count) if tensor.text else [False if tensor.datatype is Datatype.BOOL else 0] * count
        inputs.append({"name": tensor.name, "datatype": tensor.datatype.value, "shape": shape, "data": data})
    return json.dumps({"inputs": inputs}, separators=(",", ":"))
