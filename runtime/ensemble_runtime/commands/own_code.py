"""`ensemble-runtime own-code`: runs a saved program in a loop, as its team would deploy it without this product.

Each process is a new interpreter with its own copy of the program, which calls its models itself: there are no members,
engines, batches or CUDA graphs. The processes that run share the cores equally, and see all GPUs.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.commands.messages.own_code import OwnCodeRate, OwnCodeRequest, format_result_key
from ensemble_runtime.commands.split import read_items
from ensemble_runtime.data.storage.cache import FetchedModel
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.devices.binding import hide_gpus
from ensemble_runtime.models.devices.resources import core_quota
from ensemble_runtime.models.devices.threads import limit_threads
from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.transforms.base import Tensors, take_row
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.transforms.worker_interface import RunContext
from ensemble_runtime.programs.verification.known_outputs import OwnMethods
from ensemble_runtime.util.processes.child_process import ChildCrashError, ChildProcess, SpawnedChild


def measure_own_code(request: OwnCodeRequest, cache: Path) -> Iterator[OwnCodeRate]:
    """Write the results of the records, and yield the rate of one process and then that of all.

    Raises:
        EnsembleError: The program cannot be loaded, fails on a record, or crashes.
    """
    files = fetch_transform_files(request, cache)
    # A spawned process receives pickled copies, so this process keeps the leases.
    unleased = {key: file.without_lease() for key, file in files.items()}
    cores = min(len(os.sched_getaffinity(0)), core_quota())
    with ExitStack() as stack:
        children = []
        for number in range(request.processes):
            work = partial(_run_loops, request, unleased, writes_results=number == 0)
            children.append(stack.enter_context(SpawnedChild(work)))
        _receive_from_all(children)  # no timing overlaps with a start
        for count in sorted({1, request.processes}):
            for child in children[:count]:
                child.send(max(1, int(cores // count)))
            yield OwnCodeRate(processes=count, rows_per_second=sum(_receive_from_all(children[:count])))


def _receive_from_all(children: Sequence[ChildProcess]) -> list[Any]:
    try:
        return [child.receive() for child in children]
    except ChildCrashError as crash:
        raise ModelInvalidError(f"--own-code: a process {crash}; if it has lacked memory, lower --processes") from None


def _run_loops(
    request: OwnCodeRequest, files: Mapping[str, FetchedModel], pipe: Connection, *, writes_results: bool
) -> None:
    """Run each record once. Then send the rate of a loop for each number of threads that arrives."""
    function, records = _load_program(request, files)
    results = [_run_call(function, [record])[0] for record in records]
    if writes_results:
        _write_results(request.results, results)
    size = request.rows if function.is_vectorized else 1
    turns = itertools.cycle(records)
    pipe.send(None)
    while True:
        limit_threads(pipe.recv())
        _run_call(function, list(itertools.islice(turns, size)))  # it starts the pools
        started = time.perf_counter()
        rows = 0
        while time.perf_counter() - started < request.seconds:
            rows += len(_run_call(function, list(itertools.islice(turns, size))))
        pipe.send(rows / (time.perf_counter() - started))


def _load_program(request: OwnCodeRequest, files: Mapping[str, FetchedModel]) -> tuple[PredictFunction, list[Tensors]]:
    if not request.has_gpu:
        hide_gpus()
    chain = load_chain(request, files, device="cuda" if request.has_gpu else "cpu")
    (function,) = chain.transforms
    assert isinstance(function, PredictFunction)
    if request.has_gpu:
        function.keep_own_devices()
    records: list[Tensors] = []
    for batch in request.batches:
        inputs = read_items(batch, chain.signature.inputs)
        records += [take_row(inputs, row) for row in range(count_rows(inputs))]
    return function, records


def _run_call(function: PredictFunction, records: Sequence[Tensors]) -> list[Tensors]:
    """The program may change its arguments in place, and reuse the memory of its results."""
    results = function.run_records(list(map(_copy_tensors, records)), RunContext(frozenset(), OwnMethods()))
    return list(map(_copy_tensors, results))


def _copy_tensors(tensors: Tensors) -> Tensors:
    return {name: values.copy() for name, values in tensors.items()}


def _write_results(file: Path, results: Sequence[Tensors]) -> None:
    arrays: dict[str, Any] = {}
    for record, result in enumerate(results):
        for name, values in result.items():
            arrays[format_result_key(record, name)] = values.astype(np.bytes_) if values.dtype == object else values
    np.savez(file, **arrays)
