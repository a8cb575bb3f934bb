"""The entry point of a transform worker."""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import sys
import threading
from collections.abc import Callable

from ensemble_runtime.config.transforms.spec import keeps_outputs, runs_records
from ensemble_runtime.devices.binding import hide_gpus, thread_count
from ensemble_runtime.devices.resources import core_quota
from ensemble_runtime.devices.threads import limit_threads
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.shm.arena import Arena
from ensemble_runtime.shm.transform_link import DISCONNECTED_EXIT_CODE, TransformLink
from ensemble_runtime.transforms.registry import load_chain
from ensemble_runtime.verification.transforms import check_transforms
from ensemble_runtime.workers.transform.batches import BatchRunner
from ensemble_runtime.workers.transform.items import ItemRunner
from ensemble_runtime.workers.transform.records import RecordRunner
from ensemble_runtime.workers.transform.session import WorkerSession

logger = logging.getLogger(__name__)

_GIL_SWITCH_SECONDS = 2e-4
"""A short step waits this long for the GIL each time it needs it, while another thread runs Python code."""


def run_transform_worker(arena: Arena, link: TransformLink, worker: int) -> int:
    """Load the transforms of the version that needs this worker, and serve one gateway until it exits.

    Raises:
        EnsembleError: A transform cannot be loaded, or differs from the samples. The message is in the arena too.
    """
    hide_gpus()
    table = arena.transforms
    version = arena.versions.read().find_worker_version(table.find_set(worker))
    if version is None:  # it was withdrawn while this process started
        return 0
    config = version.config
    files = version.models
    cores = min(len(os.sched_getaffinity(0)), core_quota())
    # A pool's threads wait for each other, so those that a transform does not size itself avoid the cells' cores.
    cell_cores = sum(thread_count(device) for device in config.devices)
    limit_threads(max(1, int((cores - cell_cores) // table.count)))
    try:
        chain = load_chain(config, files, threads=max(1, int(cores // table.count)))
        # All workers of a set load the same files. One that restarts must not take a serving replica down.
        if worker % table.count == 0 and not table.was_ready[worker]:
            check_transforms(chain, config, files)
    except EnsembleError as error:
        table.load_errors[worker].set(str(error))
        raise
    gc.freeze()
    sys.setswitchinterval(_GIL_SWITCH_SECONDS)

    session = WorkerSession(arena, worker, link.connect(worker, os.getpid()))
    runner: BatchRunner | ItemRunner
    is_keeping = keeps_outputs(config)
    if chain.is_batched:
        runner = BatchRunner(chain, session, keeps_outputs=is_keeping)
        threading.Thread(target=_exit_after, args=(runner.preprocess_forever,), name="transform", daemon=True).start()
    elif runs_records(config):
        runner = RecordRunner(chain, session, config.serving.timeout_ms / 1000, keeps_outputs=is_keeping)
    else:
        runner = ItemRunner(chain, session, keeps_outputs=is_keeping)
    table.load_errors[worker].set("")
    table.exits_since_ready[worker] = 0
    table.was_ready[worker] = 1
    table.ready[worker] = 1

    with contextlib.suppress(ConnectionError):
        for commands in session.receive():
            runner.handle(commands)
    return DISCONNECTED_EXIT_CODE


def _exit_after(main: Callable[[], None]) -> None:
    """Run a thread without which the process is useless, so that the supervisor replaces it if the thread ends."""
    try:
        main()
    except ConnectionError:
        os._exit(DISCONNECTED_EXIT_CODE)
    except BaseException:
        logger.exception("process failed")
    os._exit(1)
