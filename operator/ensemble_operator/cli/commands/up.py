"""`ensemblectl up`."""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

from ensemble_operator.cli.output import OutputFormat, emit
from ensemble_operator.client.server import API_KEY_VARIABLE
from ensemble_operator.data.sample import SampleFile
from ensemble_operator.local.measured_plans import load_measured_plan
from ensemble_operator.local.models import fetch_missing, members_to_load
from ensemble_operator.local.planning import find_best_plans, prepare_planning
from ensemble_operator.local.refinement import can_refine, refine_when_idle
from ensemble_operator.local.serving import (
    RuntimeProcess,
    Terminated,
    local_runtime_config,
    raise_on_sigterm,
    require_free_port,
)
from ensemble_operator.local.watching import watch_manifest
from ensemble_operator.messages import note
from ensemble_operator.reports.optimization import suggest_optimization
from ensemble_operator.reports.plan_tables import render_plan
from ensemble_runtime.config import Datatype, Listen, RuntimeConfig, Serving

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
    """Serve a manifest until Ctrl-C, SIGTERM or the runtime's exit.

    With `quick`, missing profiles are only estimated. With `watch`, changes of the manifest are applied live.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the runtime failed to start.
    """
    require_free_port(host, port)
    with raise_on_sigterm(), suppress(Terminated):
        prepared = prepare_planning(file, profiles, quick=quick, data=data)
        measured = load_measured_plan(prepared)
        plan, rate = (measured.plan, measured.rate) if measured else (find_best_plans(prepared.problem)[0], None)
        config = local_runtime_config(prepared, plan, Listen(host=host, port=port))
        if output is OutputFormat.TABLE:
            emit(output, None, lambda: render_plan(plan, rate))
        fetch_missing(members_to_load(prepared.ensemble, prepared.digests, plan))
        log_level, is_provisional = "INFO" if verbose else "WARNING", bool(prepared.provisional)
        with (
            watch_manifest(file, prepared, plan, config) if watch else nullcontext() as watcher,
            RuntimeProcess(
                config, log_level=log_level, is_provisional=is_provisional, updates=watcher.updates if watcher else None
            ) as runtime,
        ):
            runtime.wait_until_ready()
            if output is not OutputFormat.TABLE:
                document = {"url": runtime.url, "plan": plan.document(), "provisional": is_provisional}
                emit(output, document | ({"measuredRate": rate} if rate else {}), lambda: "")
            refines = is_provisional and can_refine(prepared, plan)
            if is_provisional:
                later = ", or leave the server idle" if refines else ""
                note(f"the plan is provisional; to refine it for the next start, run `ensemblectl profile`{later}")
            note(ready_message(config, runtime.url))
            with refine_when_idle(prepared, runtime.group) if refines else nullcontext():
                if watcher is not None:
                    watcher.run(runtime)
                runtime.wait()


def ready_message(config: RuntimeConfig, url: str) -> str:
    """Return the message that announces a ready server, with example commands."""
    location = f"{url}, with a web UI" if config.serving.page else url
    key_hint = f", with an API key in {API_KEY_VARIABLE}" if config.serving.api_keys else ""
    suffix = "csv" if any(x.text or x.columns for x in config.inputs) else "npy"
    lines = [
        "",
        f"'{config.name}' is ready at {location} (Ctrl-C stops it). In another terminal{key_hint}:",
        f"  ensemblectl bench {url}",
        f"  ensemblectl predict {url} --data ROWS.{suffix}",
    ]
    if (request := _example_request(config)) is not None:
        endpoint = f"{url}/v2/models/{config.name}/infer"
        lines.append(f"  curl -s {_curl_options(config.serving)}{endpoint} -d {shlex.quote(request)}")
    return "\n".join([*filter(None, [suggest_optimization(config)]), *lines])


def _curl_options(serving: Serving) -> str:
    ca_option = "" if serving.tls is None else f"--cacert {shlex.quote(str(serving.tls.certificate_file))} "
    return ca_option + (f'-H "Authorization: Bearer ${API_KEY_VARIABLE}" ' if serving.api_keys else "")


def _example_request(config: RuntimeConfig) -> str | None:
    """Return a JSON request with one row of zeros, or None if it is too long for a terminal."""
    inputs: list[dict[str, Any]] = []
    for tensor in config.inputs:
        shape = [1, *(min(tensor.max_length, _EXAMPLE_LENGTH) if size == -1 else size for size in tensor.shape)]
        if (count := math.prod(shape)) > _MAX_EXAMPLE_VALUES:
            return None
        data = tensor.texts(count) if tensor.text else [False if tensor.datatype is Datatype.BOOL else 0] * count
        inputs.append({"name": tensor.name, "datatype": tensor.datatype.value, "shape": shape, "data": data})
    return json.dumps({"inputs": inputs}, separators=(",", ":"))
