"""Checks that a starting replica reproduces the results in a folder of release 0.6.0, which has no stored steps.

The supervisor names the file once all processes are ready, and keeps the replica unready until the first gateway has
sent the records through the whole pipeline. A mismatch ends the runtime.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.compare.requests import StoredRequest
from ensemble_runtime.compare.tolerances import Tolerance
from ensemble_runtime.config import DeviceKind, RuntimeConfig
from ensemble_runtime.config.tolerances import get_tolerance
from ensemble_runtime.dispatch.port import Outcome, RequestOptions
from ensemble_runtime.dispatch.transforms.leases import ItemLease
from ensemble_runtime.dispatch.transforms.pipeline import ItemPipeline
from ensemble_runtime.functions.results import compute_fingerprint, read_results
from ensemble_runtime.gateway.protocol.encoder import outcome_error
from ensemble_runtime.gateway.protocol.packing import view_elements
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.transforms.base import Array, slice_rows
from ensemble_runtime.util.wire_elements import encode_texts
from ensemble_runtime.verification.comparison import allow_decisions, pair_results

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.01
_MAX_CASES = 32
_MAX_SECONDS = 30.0
"""No further case starts after this time."""
_REMEDY = (
    "if a function reads the clock or rounds its result, save the ensemble again; otherwise use the packages and files "
    "of `save`, or remove the transform's file `results` to serve anyway"
)


async def check_results_when_due(arena: Arena, pipeline: ItemPipeline) -> None:
    """Wait for the supervisor's request, run the check, and publish its outcome."""
    table = arena.transforms
    while not table.results_path.get():  # noqa: ASYNC110  # another process sets it
        await asyncio.sleep(_POLL_SECONDS)
    if table.has_checked_results[0]:  # this gateway replaces one that has exited
        return
    try:
        mismatch = await _find_mismatch(Path(table.results_path.get()), pipeline)
    except Exception as error:  # the supervisor must learn of any failure, or the replica would never start
        mismatch = summarize_error(error).removeprefix("RequestError: ")
    if mismatch is not None:
        table.results_error.set(f"the replica does not reproduce the results of `save`: {mismatch}; {_REMEDY}")
    table.has_checked_results[0] = 1


async def _find_mismatch(path: Path, pipeline: ItemPipeline) -> str | None:
    config = pipeline.config
    stored = await asyncio.to_thread(read_results, path, _MAX_CASES)
    if stored.fingerprint != compute_fingerprint(config):
        logger.warning("the result is unverified: the members, weights or functions have changed since `save`")
        return None
    if any(device.kind is DeviceKind.SIMULATED for device in config.devices):
        return None

    deadline = time.monotonic() + _MAX_SECONDS
    cases = []
    served = []
    for whole in stored.cases:
        count = min(whole.items, pipeline.max_rows)
        case = StoredRequest(slice_rows(whole.inputs, 0, count), slice_rows(whole.results, 0, count))
        results = await _request_results(pipeline, case)
        if results is None:
            logger.warning("the result is unverified, because some members are not available yet")
            return None
        cases.append(case)
        served.append(results)
        if time.monotonic() > deadline:
            break

    tolerance = allow_decisions(_find_loosest_tolerance(config))
    for paired in pair_results(cases, served):
        comparison = paired.compare(tolerance)
        if comparison.is_mismatch:
            return comparison.describe()
    logger.info("the result matches that of `save` for %d records", sum(case.items for case in cases))
    return None


def _find_loosest_tolerance(config: RuntimeConfig) -> Tolerance:
    kinds = {device.kind for device in config.devices}
    if config.remotes:  # the devices of other nodes are unknown
        kinds.add(DeviceKind.GPU)
    candidates = [get_tolerance(member.precision, kind) for member in config.members for kind in kinds]
    return max(candidates, key=lambda tolerance: tolerance.relative)


async def _request_results(pipeline: ItemPipeline, case: StoredRequest) -> dict[str, Sequence[Array] | Array] | None:
    """Return the results of a case, or None if a quorum has left out a member.

    Raises:
        RequestError: The request failed.
    """
    config = pipeline.config
    seconds = config.serving.startup_timeout_ms / 1000
    options = RequestOptions(timeout=seconds, deadline=seconds if config.serving.quorum else None, cascade=False)
    lease = _lease_inputs(pipeline, case)
    try:
        finished: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        pipeline.submit(lease, options, finished.set_result)
        outcome = await finished
        if not outcome.answered:
            raise outcome_error(outcome)
        specs = config.request_signature.outputs
        return None if outcome.missing else {spec.name: lease.output(index) for index, spec in enumerate(specs)}
    finally:
        pipeline.release(lease)


def _lease_inputs(pipeline: ItemPipeline, case: StoredRequest) -> ItemLease:
    specs = pipeline.config.request_signature.inputs
    shapes = []
    contents = []
    for spec in specs:
        values = case.inputs[spec.name]
        shapes.append(None if spec.is_file else values.shape[1:])
        if spec.is_file:
            values = np.frombuffer(encode_texts(file.tobytes() for file in values), np.uint8)
        contents.append(values.ravel())
    lease = pipeline.lease(case.items, shapes, [content.nbytes for content in contents])
    for index, spec in enumerate(specs):
        view_elements(lease.input(index), "u1" if spec.is_file else spec.numpy)[:] = contents[index]
    return lease
