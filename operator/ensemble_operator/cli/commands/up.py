"""`ensemblectl up`."""

from __future__ import annotations

import json
import math
import shlex
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from ensemble_operator.cli.client.server import API_KEY_VARIABLE
from ensemble_operator.cli.data.sample import SampleFile
from ensemble_operator.cli.local.measured_plans import load_measured_plan
from ensemble_operator.cli.local.models import fetch_missing, members_to_load
from ensemble_operator.cli.local.planning import find_best_plans, prepare_planning
from ensemble_operator.cli.local.refinement import can_refine, refine_when_idle
from ensemble_operator.cli.local.serving import (
    RuntimeProcess,
    Terminated,
    local_runtime_config,
    raise_on_sigterm,
    require_free_port,
)
from ensemble_operator.cli.local.watching import watch_manifest
from ensemble_operator.cli.output import OutputFormat, emit, note
from ensemble_operator.cli.reports.optimization import suggest_optimization
from ensemble_operator.cli.reports.plan import render_plan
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
    wait_for_profiles: bool,
    output: OutputFormat,
    data: SampleFile | None = None,
    watch: bool = False,
) -> int:
    """Serve a manifest until Ctrl-C, SIGTERM or the runtime's exit, and return the exit code.

    With `watch`, changes of the manifest are applied while it serves.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the runtime failed to start.
    """
    require_free_port(host, port)
    with raise_on_sigterm():
        try:
            prepared = prepare_planning(file, profiles, quick=not wait_for_profiles, data=data)
            measured = load_measured_plan(prepared)
            plan, rate = (measured.plan, measured.rate) if measured else (find_best_plans(prepared.problem)[0], None)
            config = local_runtime_config(prepared, plan, Listen(host=host, port=port))
            if output is OutputFormat.TABLE:
                emit(output, None, lambda: render_plan(plan, rate))
            fetch_missing(members_to_load(prepared.ensemble, prepared.digests, plan))
            log_level = "INFO" if verbose else "WARNING"
            with (
                watch_manifest(file, prepared, plan, config) if watch else nullcontext() as watcher,
                RuntimeProcess(
                    config,
                    log_level=log_level,
                    is_provisional=bool(prepared.provisional),
                    updates=watcher.updates if watcher else None,
                ) as runtime,
            ):
                runtime.wait_until_ready()
                if output is not OutputFormat.TABLE:
                    document = {"url": runtime.url, "plan": plan.document(), "provisional": bool(prepared.provisional)}
                    emit(output, document | ({"measuredRate": rate} if rate else {}), lambda: "")
                refines = bool(prepared.provisional) and can_refine(prepared, plan)
                if prepared.provisional:
                    later = ", or leave the server idle" if refines else ""
                    note(f"the plan is provisional; to refine it for the next start, run `ensemblectl profile`{later}")
                note(ready_message(config, runtime.url))
                with refine_when_idle(prepared, runtime.group) if refines else nullcontext():
                    if watcher is not None:
                        watcher.run(runtime)
                    runtime.wait()
                return 0
        except Terminated:
            return 0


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
        lines.append(
            f"  curl -s {_curl_options(config.serving)}{url}/v2/models/{config.name}/infer -d {shlex.quote(request)}"
        )
    return "\n".join([*filter(None, [suggest_optimization(config)]), *lines])


def _curl_options(serving: Serving) -> str:
    ca_option = "" if serving.tls is None else f"--cacert {shlex.quote(str(serving.tls.certificate_file))} "
    return ca_option + (f'-H "Authorization: Bearer ${API_KEY_VARIABLE}" ' if serving.api_keys else "")


def _example_request(config: RuntimeConfig) -> str | None:
    """Return a JSON request with one row of zeros, or None if it is too long for a terminal."""
    inputs: list[dict[str, Any]] = []
    for tensor in config.inputs:
        shape = [1, *(min(tensor.max_length, _EXAMPLE_LENGTH) if size == -1 else size for size in tensor.shape)]
        zero = False if tensor.datatype is Datatype.BOOL else 0
        inputs.append({"name": tensor.name, "datatype": tensor.datatype.value, "shape": shape})
        if math.prod(shape) > _MAX_EXAMPLE_VALUES:
            return None
        inputs[-1]["data"] = tensor.texts(math.prod(shape)) if tensor.text else [zero] * math.prod(shape)
    return json.dumps({"inputs": inputs}, separators=(",", ":"))
