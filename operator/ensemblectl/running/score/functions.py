"""The two places in which `score` runs saved functions: a private server, or one process for a cheap vectorized one."""

from __future__ import annotations

import json
import os
import socket
import zipfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import unquote

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.commands.messages.frames import FrameCall, FrameFailure, FramesRequest
from ensemble_runtime.commands.table import FRAMES
from ensemble_runtime.config.serving import EXIT_SECONDS
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE
from ensemble_runtime.config.transforms.spec import (
    TransformSpec,
    can_run_in_process,
    find_functions_options,
    needs_one_worker,
)
from ensemble_runtime.data.tables.json_values import JsonText
from ensemble_runtime.errors import DataError
from ensemble_runtime.programs.functions.layout import LAYOUT_FILE, EnsembleLayout
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.clients.gateway.function_calls import Outcome, RecordClient, dump_records
from ensemblectl.clients.gateway.inference import ITEM_NUMBER, InferenceResult
from ensemblectl.clients.gateway.record_results import JsonResults, name_result
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.clients.host.client import start_subcommand
from ensemblectl.data.item_rows import describe_chain
from ensemblectl.errors import ServerRefusedError
from ensemblectl.running.local.models import fetch_transform_file
from ensemblectl.running.local.runtime_log import LogForwarder, filter_log
from ensemblectl.running.local.writes import describe_writes_folder

_MIN_THREADS, _MAX_THREADS = 3, 64
_ALL_CONNECTIONS = 256
"""Each carries one record at a time. With that many, the members still get full batches."""
_MIN_CONNECTIONS = 4
_REQUESTS_PER_CONNECTION = 16
"""Each batch opens its own connections, and one costs more than a request."""

Rows = Sequence[Any] | Mapping[str, NDArray[Any]]
"""Records, or the columns of `RecordBatch.read_columns`."""


@dataclass(frozen=True)
class ScoredRows:
    """The results of some rows in their order, or else the reason why they have none."""

    rows: slice
    results: Sequence[InferenceResult] = ()
    reason: str | None = None


@dataclass(frozen=True)
class FunctionTraits:
    """What `score` needs to know about saved functions before it loads them."""

    is_vectorized: bool = False
    """Whether one call takes many records."""
    takes_frames: bool = False
    has_side_effects: bool = False
    can_run_directly: bool = False
    """Whether a `DirectRunner` may run it."""
    needs_order: bool = False
    """Whether one worker keeps a state, which must see the rows in the order of their files."""


def read_traits(spec: EnsembleSpec) -> FunctionTraits:
    """Read the layout of saved record functions. It is JSON, so this runs none of their code."""
    return replace(_read_call_traits(spec), needs_order=needs_one_worker(spec))


def _read_call_traits(spec: EnsembleSpec) -> FunctionTraits:
    options = find_functions_options(spec)
    assert options is not None
    assert spec.transforms is not None
    if options.batched:
        return FunctionTraits(is_vectorized=True, takes_frames=True, has_side_effects=options.side_effects)
    layout = _read_layout(spec.transforms[0]) if options.predict else None
    if layout is None or layout.predict is None or not layout.predict.is_batched or layout.predict.runs_alone:
        return FunctionTraits(has_side_effects=options.side_effects)
    can_run_directly = can_run_in_process(spec) and options.gpu is None
    return FunctionTraits(True, layout.takes_frames, options.side_effects, can_run_directly)


def _read_layout(transform: TransformSpec) -> EnsembleLayout | None:
    """Return None for a file that is damaged or needs a migration, both of which are left to the server."""
    uri = transform.sources[FUNCTIONS_ROLE].uri
    if uri.startswith("file://"):
        path = Path(unquote(uri.removeprefix("file://")))
    else:
        path = fetch_transform_file(transform, FUNCTIONS_ROLE)
    with suppress(OSError, KeyError, ValueError, zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        return EnsembleLayout.model_validate_json(archive.read(LAYOUT_FILE))
    return None


class Runner(Protocol):
    """Runs saved functions for `threads` threads at once."""

    threads: int
    takes_columns: bool

    def run(self, rows: Rows, count: int) -> Sequence[ScoredRows]:
        """Pass each of so many rows to the functions once, and return outcomes that cover them in order."""


class ServerRunner:
    """Sends each record of a function of one record in a request of its own, so that it also fails alone."""

    takes_columns = False

    def __init__(self, model: ServedModel, client: RecordClient, traits: FunctionTraits) -> None:
        self._model = model
        self._client = client
        self._max_rows = model.max_rows if traits.is_vectorized else 1
        self.threads = min(_MAX_THREADS, max(_MIN_THREADS, len(os.sched_getaffinity(0)) + 1))
        self._connections = 1 if traits.is_vectorized else max(_MIN_CONNECTIONS, _ALL_CONNECTIONS // self.threads)
        if traits.needs_order:
            self.threads = 1
            self._connections = 1

    def run(self, rows: Rows, count: int) -> Sequence[ScoredRows]:
        """See `Runner.run`."""
        assert isinstance(rows, Sequence)
        texts = dump_records(rows, self._model)
        parts = self._client.split(texts, self._max_rows)
        outcomes = {}

        def keep_outcome(part: slice, outcome: Outcome) -> None:
            if isinstance(outcome, ServerRefusedError):
                reason = ITEM_NUMBER.sub("0", str(outcome)).replace(" item 0: ", " ", 1)
                outcomes[part.start] = ScoredRows(part, reason=reason)
            else:
                outcomes[part.start] = ScoredRows(part, [outcome])

        connections = max(_MIN_CONNECTIONS, len(parts) // _REQUESTS_PER_CONNECTION)
        self._client.send(texts, parts, min(connections, self._connections), keep_outcome)
        return [outcomes[part.start] for part in parts]


class DirectRunner:
    """Runs a vectorized `predict` in one child process; see `commands.messages.frames`."""

    threads = 1

    def __init__(self, spec: EnsembleSpec, model: ServedModel, traits: FunctionTraits, *, writes_json: bool) -> None:
        self.takes_columns = traits.takes_frames
        chain = dict(describe_chain(spec)) | {"serving": spec.serving}
        self._request = FramesRequest(**chain, verification=spec.verification)
        self._variables = describe_writes_folder(spec)
        self._model = model
        self._writes_json = writes_json
        self._process = ExitStack()
        self._connection: Connection | None = None
        self._is_closed = False

    def start(self) -> bool:
        """Start the process, and return whether it has loaded and checked the function."""
        self._process.close()
        log = self._process.enter_context(closing(LogForwarder(filter_log)))
        ours, theirs = socket.socketpair()
        self._connection = self._process.enter_context(Connection(ours.detach()))
        with theirs:
            subcommand = start_subcommand(
                FRAMES,
                self._request,
                output=theirs.fileno(),
                log=log.descriptor,
                variables=self._variables,
                stop_seconds=EXIT_SECONDS,
            )
            self._process.enter_context(subcommand)
        try:
            return bool(self._connection.recv())
        except (EOFError, ConnectionError):
            return False

    def run(self, rows: Rows, count: int) -> Sequence[ScoredRows]:
        """See `Runner.run`."""
        assert self._connection is not None
        content = dict(rows) if isinstance(rows, Mapping) else f"[{','.join(dump_records(rows, self._model))}]"
        try:
            self._connection.send(FrameCall(content, self._writes_json))
            reply = self._connection.recv()
        except (EOFError, OSError):
            if self._is_closed or not self.start():
                raise DataError("the function's process has ended, and cannot be started again") from None
            reply = FrameFailure("the function has crashed its process")
        if isinstance(reply, FrameFailure):
            return [ScoredRows(slice(0, count), reason=reply.reason)]
        return [ScoredRows(slice(0, count), list(map(self._decode_result, reply)))]

    def _decode_result(self, result: Mapping[str, NDArray[Any]] | bytes) -> InferenceResult:
        if isinstance(result, bytes):
            return JsonResults({}, {}, rows=[name_result(json.loads(result), self._model)])
        outputs = {}
        for name, spec in self._model.outputs.items():
            values = result[name]
            if spec.text:
                texts = [text.decode() if isinstance(text, bytes) else text for text in values.ravel().tolist()]
                is_json = name in self._model.json_outputs
                values = to_object_array(map(JsonText, texts)) if is_json else np.array(texts, np.str_)
            outputs[name] = values.reshape(result[name].shape)
        return InferenceResult(outputs, {})

    def close(self) -> None:
        """Stop the process."""
        self._is_closed = True
        self._process.close()
