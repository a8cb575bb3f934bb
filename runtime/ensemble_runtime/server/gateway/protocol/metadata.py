"""Pure builders of the metadata, configuration and statistics documents."""

from __future__ import annotations

from dataclasses import asdict
from importlib.metadata import version
from typing import Any

import orjson

from ensemble_runtime.config import DeviceKind, RuntimeConfig, TensorSpec
from ensemble_runtime.config.combining.combination import members_per_row
from ensemble_runtime.config.example_requests import list_configuration_examples
from ensemble_runtime.config.explanation import list_explained_columns
from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec
from ensemble_runtime.config.transforms.spec import can_return_members, name_record_results
from ensemble_runtime.server.dispatch.port import Health
from ensemble_runtime.server.gateway.telemetry.counters import RequestCounters

EXTENSIONS = ("binary_tensor_data", "classification", "model_configuration", "model_repository", "statistics")

_INSTANCE_KINDS = {DeviceKind.GPU: "KIND_GPU", DeviceKind.CPU: "KIND_CPU", DeviceKind.SIMULATED: "KIND_CPU"}


def server_metadata(config: RuntimeConfig) -> dict[str, Any]:
    """Return the document for `GET /v2`."""
    extensions = (*EXTENSIONS, *(["system_shared_memory"] if config.serving.shared_memory else []))
    return {"name": "ensemble-runtime", "version": version("ensemblectl"), "extensions": extensions}


def model_metadata(config: RuntimeConfig) -> dict[str, Any]:
    """Return the document for `GET /v2/models/{name}`. Shapes include the batch dimension."""
    signature = config.request_signature
    return {
        "name": config.model_name,
        "versions": [config.version],
        "platform": "ensemble",
        "inputs": [_tensor_metadata(spec) for spec in signature.inputs],
        "outputs": [_tensor_metadata(spec) for spec in signature.outputs],
    }


def device_list(config: RuntimeConfig) -> list[dict[str, Any]]:
    """List the runtime's devices, with slots resolved to hardware. `cores` is empty if CPUs are shared."""
    return [
        {
            "name": device.name,
            "kind": device.kind.value,
            "type": device.type,
            "uuid": device.uuid,
            "pciBusId": device.pci_bus_id,
            "cores": list(device.cores),
        }
        for device in config.devices
    ]


def describe_liveness(health: Health) -> tuple[int, dict[str, Any]]:
    """Return the status and the document for `GET /v2/health/live`."""
    if health.live:
        return 200, {"live": True}
    return 503, {"live": False, "error": f"cannot recover: {health.reason}"}


def describe_readiness(health: Health) -> tuple[int, dict[str, Any]]:
    """Return the status and the document for `GET /v2/health/ready`."""
    document: dict[str, Any] = {"live": health.live, "ready": health.ready}
    if health.ready:
        return 200, document
    return 503, document | {"error": f"not ready: {health.reason}"}


def model_config(config: RuntimeConfig, max_rows: int) -> dict[str, Any]:
    """Return Triton's model configuration for `GET /v2/models/{name}/config`. `dims` excludes the batch."""
    kinds = {device.name: _INSTANCE_KINDS[device.kind] for device in config.devices}
    kinds |= {remote.name: "KIND_MODEL" for remote in config.remotes}
    cells = dict.fromkeys((cell.member, cell.device) for cell in config.cells)
    parameters = {
        "rule": str(config.combination.rule),
        "predictions": config.combination.predictions.value,
        "members": ",".join(member.name for member in config.members),
    }
    signature = config.request_signature
    parameters |= _list_tensor_parameters(signature, config)
    parameters |= _list_transform_parameters(config)
    if config.explanation is not None:
        parameters["explanation.columns"] = orjson.dumps(list_explained_columns(signature.inputs)).decode()
    if compared_output(config.outputs) is None:
        parameters["disagreement"] = "false"
    if config.predicted_rows_per_second is not None:  # lets benchmarks compare against the plan
        parameters["predicted_rows_per_second"] = f"{config.predicted_rows_per_second:.9g}"
    if (cascade := config.combination.cascade) is not None and cascade.reached:
        parameters["predicted_members_per_row"] = f"{members_per_row(cascade, len(config.members)):.9g}"
    return {
        "name": config.model_name,
        "platform": "ensemble",
        "ensemble_scheduling": {"step": []},  # perf_analyzer reads the steps of this platform without a check
        "max_batch_size": max_rows,
        "input": [_config_tensor(spec) for spec in signature.inputs],
        "output": [_config_tensor(spec) for spec in signature.outputs],
        "instance_group": [
            {"name": f"{member}@{device}", "kind": kinds[device], "count": 1} for member, device in cells
        ],
        "parameters": {key: {"string_value": value} for key, value in parameters.items()},
    }


def _list_tensor_parameters(signature: ItemSignature, config: RuntimeConfig) -> dict[str, str]:
    parameters: dict[str, str] = {}
    for spec in signature.inputs:
        parameters |= _list_input_parameters(spec, config)
    parameters |= {f"classes.{spec.name}": encode_class_names(spec) for spec in signature.outputs if spec.classes}
    for spec in signature.outputs:
        description = spec.model_dump_json(by_alias=True, exclude_defaults=True, exclude={"classes"})
        parameters[f"output.{spec.name}"] = description
    return parameters


def _list_transform_parameters(config: RuntimeConfig) -> dict[str, str]:
    """Return what a client needs to know before it sends large items, or waits long for their results."""
    if not config.transforms:
        return {}
    parameters = {
        "transforms": ",".join(transform.type for transform in config.transforms),
        "timeout_ms": f"{config.serving.timeout_ms:.9g}",
        "max_body_bytes": str(config.serving.max_body_mib << 20),
    }
    record_results = name_record_results(config)
    if record_results is not None:
        parameters["record_results"] = record_results
    if not can_return_members(config):
        parameters["return_members"] = "false"
        parameters["disagreement"] = "false"
    return parameters


def _list_input_parameters(spec: ItemSpec, config: RuntimeConfig) -> dict[str, str]:
    """Return what the protocol's metadata cannot say about an input, each value as JSON."""
    values = {
        "max_length": None if spec.fixed else spec.max_length,
        "max_bytes": spec.itemsize if spec.text and not spec.is_file else None,
        "media_types": spec.media_types,
        "examples": list_configuration_examples(spec, config),
        "columns": spec.columns,
        "column_types": spec.column_types,
        "literal_values": spec.literal_values,
        "allow_infinity": spec.allow_infinity,
        "encoding": spec.encoding,
        "json_only_keys": spec.json_only_keys,
    }
    return {f"{key}.{spec.name}": orjson.dumps(value).decode() for key, value in values.items() if value}


def repository_index(config: RuntimeConfig, health: Health, only_ready: bool) -> list[dict[str, Any]]:
    """Return the document for `POST /v2/repository/index`."""
    if only_ready and not health.ready:
        return []
    state = "READY" if health.ready else "UNAVAILABLE"
    return [{"name": config.model_name, "version": config.version, "state": state, "reason": health.reason}]


def model_statistics(config: RuntimeConfig, counters: RequestCounters, health: Health) -> dict[str, Any]:
    """Return Triton's statistics document for `GET /v2/models/stats`.

    For the ensemble, an execution is a request. `compute_input` is the time to receive the body, `compute_infer` the
    time in the pipeline including its queues, and `compute_output` the time to encode the response. `queue` counts the
    requests but no time, because queues are only measured per member, in `/metrics`. For each entry of `cells`, an
    execution is a batch. A cascade adds `stages`, with the rows that reached each stage.
    """
    count = counters.succeeded
    stats = {
        "success": _duration(count, counters.request_ns),
        "fail": _duration(sum(counters.failed.values()), counters.failed_ns),
        "queue": _duration(count, 0),
        "compute_input": _duration(count, counters.receive_ns),
        "compute_infer": _duration(count, counters.pipeline_ns),
        "compute_output": _duration(count, counters.encode_ns),
        "cache_hit": _duration(0, 0),
        "cache_miss": _duration(0, 0),
    }
    ensemble = {
        "name": config.model_name,
        "version": config.version,
        "last_inference": counters.last_inference_ms(),
        "inference_count": counters.rows,
        "execution_count": count,
        "inference_stats": stats,
        "batch_stats": [],
        "cells": [
            {
                "name": f"{cell.member}@{cell.device}",
                "batch_size": cell.batch_size,
                "state": cell.state,
                "inference_count": cell.rows,
                "execution_count": cell.batches,
                "errors": cell.errors,
                "restarts": cell.restarts,
                "engines": list(cell.engines),
                "demoted_engines": list(cell.demoted_engines),
                **({"verification": cell.verification} if cell.verification else {}),
                **({"decisions": dict(cell.decisions)} if cell.decisions else {}),
                **({"speedup": cell.speedup} if cell.speedup is not None else {}),
                "compute_infer": _duration(cell.batches, round(cell.busy_seconds * 1e9)),
            }
            for cell in health.cells
        ],
    }
    if health.transform_workers:
        ensemble["transform_workers"] = [asdict(worker) for worker in health.transform_workers]
    if health.calls:
        ensemble["calls"] = health.calls
    if (cascade := health.cascade) is not None:
        stages = zip(cascade.stages, cascade.reached, strict=True)
        ensemble["stages"] = [{"members": members, "inference_count": rows} for members, rows in stages]
        ensemble["cascade"] = {
            "agreement": cascade.target_agreement,
            "audited": cascade.audited,
            "agreeing": cascade.agreeing,
            "widened": cascade.widened,
        }
    return {"model_stats": [ensemble]}


def encode_class_names(spec: TensorSpec) -> str:
    """Encode an output's class names as a JSON string, because protocol parameters cannot be lists."""
    return orjson.dumps(spec.classes).decode()


def _tensor_metadata(spec: TensorSpec) -> dict[str, Any]:
    return {"name": spec.name, "datatype": spec.datatype.value, "shape": [-1, *spec.shape]}


def _config_tensor(spec: TensorSpec) -> dict[str, Any]:
    datatype = "STRING" if spec.text else spec.datatype.value
    return {"name": spec.name, "data_type": f"TYPE_{datatype}", "dims": list(spec.shape)}


def _duration(count: int, nanoseconds: int) -> dict[str, int]:
    return {"count": count, "ns": nanoseconds}
