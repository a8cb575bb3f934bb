"""Runs a vectorized `predict` on whole tables, with the models' own methods; see `commands.messages.frames`.

For a cheap function, planning and starting a server take longer than a script needs for a million rows.
"""

from __future__ import annotations

import gc
import json
import os
import secrets
import signal
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, cast

import numpy as np

from ensemble_runtime.commands.messages.frames import FrameCall, FrameFailure, FrameResults, FramesRequest
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.functions import REPLICA_VARIABLE
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.data.tables.file_records import list_column_records
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.devices.binding import hide_gpus
from ensemble_runtime.models.devices.threads import limit_program_threads
from ensemble_runtime.programs.functions.inputs.sent_frames import build_column_frame
from ensemble_runtime.programs.functions.lifetime import Lifetime
from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.functions.results.row_order import PermutedRowsError
from ensemble_runtime.programs.functions.results.writer import RecordResult
from ensemble_runtime.programs.functions.transform import RecordFailure
from ensemble_runtime.programs.transforms.base import Tensors
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.transforms.worker_interface import (
    WHOLE_RESULT,
    MemberCall,
    Members,
    Place,
    RunContext,
    join_whole_result,
)
from ensemble_runtime.programs.verification.transforms import check_transforms, is_checked_on_requests
from ensemble_runtime.server.shm.transform_link import PENDING_WORK_SECONDS
from ensemble_runtime.server.workers.check_process import CheckProcess
from ensemble_runtime.util.logs import release_root_logger
from ensemble_runtime.util.processes.fork_safety import ForkWatch

_CHECK_SECONDS = 0.05
"""The CPU time of the stored check, after its first request."""


class _OwnMethods(Members):
    def choose_place(self, member: str, size: Hashable) -> Place:
        return Place.OWN_METHOD

    def predict(self, call: MemberCall) -> Tensors:
        return {}


def serve_frames(request: FramesRequest, cache: Path) -> int:
    """Reply to each call, until the socket is closed."""
    connection = Connection(os.dup(1))
    os.dup2(2, 1)  # the function may print
    function = None
    os.environ[REPLICA_VARIABLE] = secrets.token_hex(8)  # its records are a client's, so their writes are kept
    lifetime = Lifetime()
    with suppress(EnsembleError), release_root_logger():  # the server then reports the cause
        function = _load_function(request, cache, lifetime)
    gc.freeze()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # `score` sends it after the last call
    with suppress(EOFError, ConnectionError, KeyboardInterrupt):
        connection.send(function is not None)
        while function is not None:
            connection.send(_run_call(function, connection.recv()))
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    lifetime.end(PENDING_WORK_SECONDS)
    return 0


def _load_function(request: FramesRequest, cache: Path, lifetime: Lifetime) -> PredictFunction | None:
    """Return the checked function, or None if it needs a server: for a member's file, or to check it without a fork."""
    hide_gpus()
    limit_program_threads()
    files = fetch_transform_files(request, cache)
    watch = ForkWatch()
    chain = load_chain(request, files)
    lifetime.find_files()
    (function,) = chain.transforms
    assert isinstance(function, PredictFunction)
    if function.find_replaced_members(request):
        return None
    config = cast(RuntimeConfig, request)  # the check reads only fields that both have
    if request.verification is None or not is_checked_on_requests(config):
        return function
    if watch.find_obstacle() is not None:
        return None
    files[SAMPLES_KEY] = fetch(request.verification.source, cache)

    def check() -> bool:
        watch.reopen_files()
        return check_transforms(chain, config, files, cpu_seconds=_CHECK_SECONDS, runs_own_methods=True)

    CheckProcess(check).wait()
    return function


def _run_call(function: PredictFunction, call: FrameCall) -> FrameResults | FrameFailure:
    names = [spec.name for spec in function.context.items.outputs]
    wanted = frozenset(() if call.writes_json else (*names, WHOLE_RESULT))
    context = RunContext(wanted, _OwnMethods(), writes_json=call.writes_json)
    try:
        if isinstance(call.rows, str):
            return _run_records(function, json.loads(call.rows), context)
        return _run_columns(function, call.rows, context)
    except EnsembleError as error:
        return FrameFailure(str(error))
    except Exception as error:  # the objects of a result may raise anything
        return FrameFailure(summarize_error(error))


def _run_columns(function: PredictFunction, columns: Mapping[str, Any], context: RunContext) -> FrameResults:
    frame = build_column_frame(function.reader, columns) if function.layout.takes_frames else None
    if frame is not None:
        try:
            results = function.run_frame(frame, context)
            return _stack_results(results) if isinstance(results, list) else [results]
        except PermutedRowsError:  # as records, the rows run again in groups
            if function.options.side_effects:
                raise
    return _run_records(function, list_column_records(columns), context)


def _run_records(function: PredictFunction, records: Sequence[dict[str, Any]], context: RunContext) -> FrameResults:
    (outcome,) = function.run_requests([list(map(function.reader.read, records))], context)
    if isinstance(outcome, RecordFailure):
        raise outcome.error
    assert isinstance(outcome, list)
    return _stack_results(outcome)


def _stack_results(results: Sequence[RecordResult]) -> FrameResults:
    stacked: list[Mapping[str, Any] | bytes] = []
    for shapes, group in groupby(results, _list_shapes):
        if shapes is None:
            stacked += map(_read_json, group)
            continue
        rows = [result.tensors or {} for result in group]
        stacked.append({name: np.stack([row[name] for row in rows]) for name in shapes})
    return stacked


def _list_shapes(result: RecordResult) -> dict[str, tuple[int, ...]] | None:
    if result.tensors is None or WHOLE_RESULT in result.tensors:
        return None
    return {name: values.shape for name, values in result.tensors.items()}


def _read_json(result: RecordResult) -> bytes:
    if result.text is not None:
        return result.text
    assert result.tensors is not None
    return join_whole_result(result.tensors[WHOLE_RESULT].item())
