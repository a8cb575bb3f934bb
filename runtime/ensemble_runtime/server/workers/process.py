"""The entry points of a transform worker, and of the program server that forks those of record functions."""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import chain as flatten

from ensemble_runtime.config.transforms.spec import (
    find_app_options,
    find_functions_options,
    has_side_effects,
    keeps_outputs,
    runs_records,
)
from ensemble_runtime.config.verification import VerificationState
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.programs.functions.apps.interfaces import WsgiApp
from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.functions.process.generators import list_unseeded_generators, reseed_generators
from ensemble_runtime.programs.functions.project.entry import find_project_app
from ensemble_runtime.programs.functions.transform import SavedRecordFunctions
from ensemble_runtime.programs.verification.transforms import check_transforms, is_checked_on_requests
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.doorbells import Doorbells
from ensemble_runtime.server.shm.transform_link import DISCONNECTED_EXIT_CODE, PENDING_WORK_SECONDS
from ensemble_runtime.server.shm.transform_table import TransformTable
from ensemble_runtime.server.shm.versions import LiveVersion
from ensemble_runtime.server.workers.apps.asgi import AsgiRunner
from ensemble_runtime.server.workers.apps.wsgi import ThreadedWsgiRunner, WsgiRunner
from ensemble_runtime.server.workers.batches import BatchRunner
from ensemble_runtime.server.workers.check_process import CheckProcess
from ensemble_runtime.server.workers.gpu import warn_about_cpu
from ensemble_runtime.server.workers.items import ItemRunner
from ensemble_runtime.server.workers.program import (
    LoadedProgram,
    add_members,
    can_share_members,
    load_transforms,
    prepare_process,
    route_modules,
    start_app,
)
from ensemble_runtime.server.workers.record_runner import RecordRunner
from ensemble_runtime.server.workers.session import WorkerSession
from ensemble_runtime.util.processes.fork_safety import ForkWatch
from ensemble_runtime.util.processes.shared_imports import reseed_libraries

logger = logging.getLogger(__name__)

_GIL_SWITCH_SECONDS = 2e-4
"""A short step waits this long for the GIL each time it needs it, while another thread runs Python code."""
_POLL_SECONDS = 0.01
_PROVISIONAL_CHECK_SECONDS = 0.25
"""The CPU time of the stored check of a provisional start, after its first record."""


def run_transform_worker(arena: Arena, doorbells: Doorbells, worker: int) -> int:
    """Load the version that needs this worker, and serve one gateway until it exits.

    Raises:
        EnsembleError: A transform cannot be loaded, or differs from the samples. The message is in the arena too.
    """
    version = arena.versions.read().find_worker_version(arena.transforms.find_set(worker))
    if version is None:  # it was withdrawn while this process started
        return 0
    with _publishing_errors(arena, worker):
        program = _load_checked_program(version, arena, worker)
    return _serve_with_own_members(program, arena, doorbells, worker)


def _load_checked_program(version: LiveVersion, arena: Arena, worker: int) -> LoadedProgram:
    """Load a version in this worker, and run its stored check if that is this worker's task."""

    def load() -> LoadedProgram:
        program = route_modules(load_transforms(version, prepare_process(arena, worker), arena.tuning), arena)
        options = find_functions_options(version.config)
        if options is not None and options.varying_results:  # after `seed(0)`, all workers would draw the same IDs
            random.seed()
            reseed_libraries()
        return program

    if not _is_checking_worker(arena, worker) or not is_checked_on_requests(version.config):
        return load()
    if find_functions_options(version.config) is None:
        program = load()
        return replace(program, is_verified=_check_program(program))

    check = CheckProcess(lambda: _check_program(load()))
    # The plan has no GPU memory for a further copy, and the scheduler of a web app must not run twice.
    if version.config.has_gpu_workers or find_app_options(version.config) is not None:
        is_verified = check.wait()
        return replace(load(), is_verified=is_verified)
    program = load()
    return replace(program, is_verified=check.wait())


def load_shared_program(arena: Arena, doorbells: Doorbells, worker_set: int) -> Callable[[int], int] | None:
    """Load the version of a set of workers once. Return the function that a forked child calls to become one of them.

    Returns None if the program would not survive a fork, or if its version has been withdrawn.

    Raises:
        EnsembleError: See `run_transform_worker`. The message is that of the set's first worker.
    """
    version = arena.versions.read().find_worker_version(worker_set)
    if version is None:
        return None
    first_worker = arena.transforms.list_set(worker_set)[0]
    threads = prepare_process(arena, first_worker)
    watch = ForkWatch()
    with _publishing_errors(arena, first_worker):
        program = route_modules(load_transforms(version, threads, arena.tuning), arena)
        obstacle = watch.find_obstacle()
        shares_members = can_share_members(program)
        if obstacle is None and shares_members:
            program = add_members(program, arena, doorbells)
            obstacle = watch.find_obstacle()
    if obstacle is not None:
        logger.warning("each transform worker loads the functions itself, which needs more memory: %s", obstacle)
        assert program.lifetime is not None
        program.lifetime.close_files()
        return None
    gc.collect()
    generators = list_unseeded_generators()
    gc.freeze()  # the collector would otherwise write into pages that all workers share

    def check_in_child() -> bool:
        watch.reopen_files()
        return _check_program(program)

    def run_worker(worker: int) -> int:
        watch.reopen_files()
        reseed_generators(generators)
        is_verified = False
        if _is_checking_worker(arena, worker) and is_checked_on_requests(version.config):
            with _publishing_errors(arena, worker):
                is_verified = CheckProcess(check_in_child).wait()
        serve = _serve_program if shares_members else _serve_with_own_members
        return serve(replace(program, is_verified=is_verified), arena, doorbells, worker)

    return run_worker


def _serve_with_own_members(program: LoadedProgram, arena: Arena, doorbells: Doorbells, worker: int) -> int:
    """Load the members that run in-process, and serve. The first worker of a set tunes them for the others."""
    table = arena.transforms
    first = table.list_set(table.find_set(worker))[0]
    while program.version.config.is_in_process and worker != first and not table.was_ready[first]:
        time.sleep(_POLL_SECONDS)
    with _publishing_errors(arena, worker):
        program = add_members(program, arena, doorbells)
    gc.freeze()
    return _serve_program(program, arena, doorbells, worker)


@contextlib.contextmanager
def _publishing_errors(arena: Arena, worker: int) -> Iterator[None]:
    try:
        yield
    except EnsembleError as error:
        arena.transforms.load_errors[worker].set(str(error))
        raise


def _serve_program(program: LoadedProgram, arena: Arena, doorbells: Doorbells, worker: int) -> int:
    table = arena.transforms
    config = program.version.config
    if runs_records(config):
        _prepare_for_children()
    with _publishing_errors(arena, worker):
        start_app(program)
        if program.module_calls is not None:
            program.module_calls.warm_up()
    if _is_checking_worker(arena, worker):
        warn_about_cpu(config)
        _publish_verification(program, arena)

    link = doorbells.transforms[table.find_gateway(worker)]
    session = WorkerSession(arena, worker, link.connect(worker, os.getpid()))
    serve = _create_runner(program, arena, session)
    worker_set = table.find_set(worker)

    def handle_sigterm(*_: object) -> None:
        """The signal may also reach all processes of a runtime that still drains its requests."""
        if table.retired_since[worker_set]:
            session.stop_receiving()

    if program.lifetime is not None:
        signal.signal(signal.SIGTERM, handle_sigterm)  # unlike SIG_IGN, a handler does not outlive `exec`
    table.load_errors[worker].set("")
    table.exits_since_ready[worker] = 0
    table.was_ready[worker] = 1
    table.ready[worker] = 1
    with contextlib.suppress(ConnectionError):
        serve()
    # After a gateway's crash, an exit handler could delete what the next workers need.
    is_regular_stop = table.find_stop_time(worker_set) is not None
    if program.lifetime is not None and is_regular_stop:
        program.lifetime.end(PENDING_WORK_SECONDS, session.read_graceful_deadline())
    return DISCONNECTED_EXIT_CODE


def _is_checking_worker(arena: Arena, worker: int) -> bool:
    """All workers of a set load the same files. One that restarts must not take a serving replica down."""
    table = arena.transforms
    return worker % table.count == 0 and not table.was_ready[worker]


def _check_program(program: LoadedProgram) -> bool:
    """Run the stored check. In-process, it also covers the members that run on their own methods."""
    version = program.version
    config = version.config
    in_process = config.is_in_process
    seconds = _PROVISIONAL_CHECK_SECONDS if program.is_provisional and in_process else None
    return check_transforms(program.chain, config, version.models, cpu_seconds=seconds, runs_own_methods=in_process)


def _publish_verification(program: LoadedProgram, arena: Arena) -> None:
    """Publish the state of the members that run on their own methods. Each loaded member has its own check."""
    version = program.version
    config = version.config
    if has_side_effects(config):
        logger.info("the functions are not checked, because they have side effects")
    if not config.is_in_process or config.verification is None:
        return
    state = VerificationState.VERIFIED if program.is_verified else VerificationState.UNVERIFIED
    for member, cache in zip(config.members, arena.transforms.tuning_caches[version.worker_set], strict=True):
        if member.name not in program.models:
            cache.set_verification(state)


def _create_runner(program: LoadedProgram, arena: Arena, session: WorkerSession) -> Callable[[], None]:
    """Return the function that serves the gateway until it has gone."""
    chain = program.chain
    config = program.version.config
    table = arena.transforms
    if runs_records(config):
        (transform,) = chain.transforms
        assert isinstance(transform, SavedRecordFunctions)
        program.direct_calls.count_call = session.count_call
        if program.module_calls is not None:
            program.module_calls.count_call = session.count_call
        return _create_record_runner(transform, program, table, session).serve

    sys.setswitchinterval(_GIL_SWITCH_SECONDS)
    runner: BatchRunner | ItemRunner
    if chain.is_batched:
        runner = BatchRunner(chain, session, keeps_outputs=keeps_outputs(config))
        threading.Thread(target=_exit_after, args=(runner.preprocess_forever,), name="transform", daemon=True).start()
    else:
        runner = ItemRunner(chain, session, keeps_outputs=keeps_outputs(config))

    def serve() -> None:
        for commands in session.receive():
            runner.handle(commands)

    return serve


def _create_record_runner(
    transform: SavedRecordFunctions, program: LoadedProgram, table: TransformTable, session: WorkerSession
) -> RecordRunner:
    assert program.lifetime is not None
    flush_files = program.lifetime.flush_files
    app = find_project_app()
    if app is None:
        return RecordRunner(transform, program, table, session, flush_files, flatten.from_iterable(session.receive()))
    assert isinstance(transform, PredictFunction)
    if isinstance(app, WsgiApp):
        assert transform.options.app is not None
        app.threads = transform.options.app.threads or 1
        runner_class = ThreadedWsgiRunner if app.threads > 1 else WsgiRunner
        return runner_class(app, transform, program, table, session, flush_files)
    return AsgiRunner(app, transform, program, table, session, flush_files)


def _prepare_for_children() -> None:
    """Let the user's code start and terminate processes, which end with this one.

    The worker itself ignores SIGTERM. Its children must not, because `multiprocessing` ends a pool with that signal.
    """
    os.setpgid(0, 0)

    def restore_in_child() -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    os.register_at_fork(
        before=lambda: signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]),
        after_in_parent=lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM]),
        after_in_child=restore_in_child,
    )


def _exit_after(main: Callable[[], None]) -> None:
    """Run a thread without which the process is useless, so that the supervisor replaces it if the thread ends."""
    try:
        main()
    except ConnectionError:
        os._exit(DISCONNECTED_EXIT_CODE)
    except BaseException:
        logger.exception("process failed")
    os._exit(1)
