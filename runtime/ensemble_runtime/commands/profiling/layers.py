"""Describes a member's layers, so that the planner can find those that other members have too.

Members are profiled one at a time. Each layer is therefore recorded with its digest (see `fusion.shared_graph`), and
with the fractions of the member's time and weights that it takes together with all layers that it depends on. If
another member has that digest, these fractions are shared. Each entry holds by itself, so a sample of them suffices.
"""

from __future__ import annotations

import io
import json
import logging
import math
import tempfile
from collections.abc import Mapping
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np
import onnxruntime
from onnx import helper

from ensemble_runtime.commands.messages.profiles import LayerRecord
from ensemble_runtime.commands.profiling.processes import MeasuringProcess, ProfiledMember
from ensemble_runtime.config import Device, ModelFormat
from ensemble_runtime.config.fusion import LAYER_DIGITS, MAX_LAYERS
from ensemble_runtime.data.storage.cache import verified_path, verified_prepare_path
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.onnx.graph import node_inputs, read_graph_with_weights
from ensemble_runtime.models.backends.onnx.provider import session_options
from ensemble_runtime.models.engines.base import ModelTarget
from ensemble_runtime.models.engines.fusion.shared_graph import DigestGraph, MergedGraph, name_by_digest
from ensemble_runtime.models.members.loader import load_bare_reference
from ensemble_runtime.models.members.shared_layers import check_conversion, make_batch, read_digest_graph

logger = logging.getLogger(__name__)

_MIN_LAYER_ELEMENTS = 256
"""Smaller constants are shapes, axes and scalars, or the weights of a negligible layer."""
_LAST_LAYERS = 16
_RUNS = 3
_TIMED_LENGTH = 64
_EVENT_SUFFIX = "_kernel_time"


def profile_layers(subject: ProfiledMember, device: Device, *, is_timed: bool) -> list[LayerRecord]:
    """Return a sample of a member's layers, or none if it cannot share them.

    Args:
        is_timed: Time each operator in ONNX Runtime on a CPU. Otherwise all layers are assumed to take equally long.
    """
    process = MeasuringProcess(subject.member, device, _send_layers, subject, device, is_timed)
    try:
        layers: list[LayerRecord] = process.receive("reading its layers")
    except EnsembleError as error:
        logger.info("cannot share layers: %s", error)
        return []
    finally:
        process.end()
    return layers


def _send_layers(pipe: Connection, subject: ProfiledMember, device: Device, is_timed: bool) -> None:
    check_conversion(subject.member, device)
    files = verified_path(subject.model), verified_prepare_path(subject.model)
    if subject.is_quick and subject.member.model.format == ModelFormat.ONNX:
        pipe.send(describe_layers(_read_file_alone(files[0]), None))
        return
    target = load_bare_reference(subject.member, files, subject.inputs, subject.outputs)
    graph = read_digest_graph(target)
    pipe.send(describe_layers(graph, _time_nodes(graph, target) if is_timed else None))


def _read_file_alone(path: Path) -> DigestGraph:
    """Return a graph without loading it, which takes twice as long as reading it."""
    model = read_graph_with_weights(path)
    weights = {tensor.name for tensor in model.graph.initializer}
    inputs = {value.name: value.name for value in model.graph.input if value.name not in weights}
    return name_by_digest(model, inputs, [value.name for value in model.graph.output])


def describe_layers(graph: DigestGraph, seconds: Mapping[str, float] | None) -> list[LayerRecord]:
    """Return the last layers, where a head begins, and those with the lowest digests, which other members keep too.

    Args:
        seconds: The time of each node, by name. With None, each layer counts the same.
    """
    positions = {name: index for index, name in enumerate((*graph.weights, *(node.name for node in graph.nodes)))}
    elements, times = np.zeros(len(positions)), np.zeros(len(positions))
    ancestors: dict[str, Array] = {}
    """For each tensor, a mask of the weights and nodes that it depends on."""
    for name, tensor in graph.weights.items():
        elements[positions[name]] = math.prod(tensor.dims)
        ancestors[name] = np.arange(len(positions)) == positions[name]
    activations = {value.name for value in graph.inputs}
    ancestors |= dict.fromkeys(activations, np.zeros(len(positions), np.bool_))

    layers = {}
    for node in graph.nodes:
        position, read = positions[node.name], set(node_inputs(node))
        elements[position] = sum(math.prod(field.t.dims) for field in node.attribute if field.HasField("t"))
        mask = np.arange(len(positions)) == position
        for name in read:
            mask |= ancestors[name]
        ancestors |= dict.fromkeys(node.output, mask)
        if read.isdisjoint(activations):  # engines compute it once, at load
            continue
        is_layer = any(elements[ancestors[name]].sum() >= _MIN_LAYER_ELEMENTS for name in read - activations)
        activations.update(node.output)
        times[position] = is_layer if seconds is None else seconds.get(node.name, 0.0)
        if is_layer:
            layers[node.name[:LAYER_DIGITS]] = mask

    earlier, last = list(layers)[:-_LAST_LAYERS], list(layers)[-_LAST_LAYERS:]
    sampled = {*sorted(earlier)[: MAX_LAYERS - _LAST_LAYERS], *last}
    return [
        LayerRecord(digest=digest, time=_compute_fraction(times, mask), weights=_compute_fraction(elements, mask))
        for digest, mask in layers.items()
        if digest in sampled
    ]


def _compute_fraction(values: Array, mask: Array) -> float:
    total = values.sum()
    return round(float(values[mask].sum() / total), 3) if total else 0.0


def _time_nodes(graph: DigestGraph, target: ModelTarget) -> dict[str, float]:
    """Return the shortest time of each node for one row. Optimizations would merge and rename the nodes."""
    model = io.BytesIO()
    MergedGraph(model).add(graph, [f"output{index}" for index in range(len(graph.outputs))])
    batch = make_batch(target, 1, _TIMED_LENGTH)
    rows = {spec.name: values for spec, values in zip(target.inputs, batch, strict=True)}
    feed = {}
    for value in graph.inputs:
        feed[value.name] = rows[value.name].astype(helper.tensor_dtype_to_np_dtype(value.type.tensor_type.elem_type))
    options = session_options(target.device)
    options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_DISABLE_ALL
    options.enable_profiling = True
    with tempfile.TemporaryDirectory() as folder:
        options.profile_file_prefix = f"{folder}/profile"
        session = onnxruntime.InferenceSession(model.getvalue(), options, ["CPUExecutionProvider"])
        for _ in range(_RUNS):
            session.run(None, feed)
        events = json.loads(Path(session.end_profiling()).read_text())
    seconds: dict[str, float] = {}
    for event in events:
        name = event["name"].removesuffix(_EVENT_SUFFIX)
        seconds[name] = min(seconds.get(name, math.inf), 1e-6 * event["dur"])
    return seconds
