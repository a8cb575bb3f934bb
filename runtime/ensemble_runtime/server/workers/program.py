"""Loads what a transform worker runs: the transforms of its version, and the members that run in-process."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

import uvloop

from ensemble_runtime.checks.samples import read_samples
from ensemble_runtime.config import ModelFormat
from ensemble_runtime.config.capacity.batch_sizes import Tuning
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.transforms.spec import find_functions_options, runs_records
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import verified_path
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.devices.binding import hide_gpus, thread_count
from ensemble_runtime.models.devices.resources import core_quota, trim_heap
from ensemble_runtime.models.devices.threads import limit_program_threads, limit_threads
from ensemble_runtime.programs.calls.direct_calls import DirectCalls
from ensemble_runtime.programs.calls.local_members import disables_engines, has_engines
from ensemble_runtime.programs.calls.local_rule import LocalRule
from ensemble_runtime.programs.functions.apps.interfaces import AsgiApp
from ensemble_runtime.programs.functions.lifetime import Lifetime
from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.functions.process.event_loop import use_loop
from ensemble_runtime.programs.functions.project.entry import find_project_app, guard_call
from ensemble_runtime.programs.transforms.chain import Chain
from ensemble_runtime.programs.transforms.registry import load_chain
from ensemble_runtime.programs.transforms.worker_interface import find_predict_function
from ensemble_runtime.programs.verification.rule import check_rule
from ensemble_runtime.server.cells.prediction_process import create_instance
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.shm.doorbells import Doorbells
from ensemble_runtime.server.shm.versions import LiveVersion
from ensemble_runtime.server.workers.gpu import bind_worker
from ensemble_runtime.util.logs import release_root_logger

if TYPE_CHECKING:
    from ensemble_runtime.programs.calls.module_calls import ModuleCalls


@dataclass(frozen=True)
class LoadedProgram:
    """A loaded version."""

    version: LiveVersion
    chain: Chain
    lifetime: Lifetime | None
    """That of saved functions."""
    models: Mapping[str, Model] = field(default_factory=dict)
    """By name, the members that the worker computes itself."""
    is_verified: bool = False
    """Whether the stored check has compared any record."""
    direct_calls: DirectCalls = field(default_factory=DirectCalls)
    module_calls: ModuleCalls | None = None
    """Set if some of the program's torch modules run on a GPU."""
    is_provisional: bool = False
    """Whether it is the start of a server that does its slow work later."""


def prepare_process(arena: Arena, worker: int) -> int:
    """Give a worker its planned GPU or none, and size its thread pools. Return the cores that its transforms may use.

    Raises:
        DeviceUnavailableError: See `bind_worker`.
    """
    if arena.config.has_gpu_workers:
        bind_worker(arena.config, worker % arena.transforms.count)
    else:
        hide_gpus()
    if runs_records(arena.config):  # their concurrency comes from processes, and a pool would not survive a fork
        limit_program_threads()
        return 1
    cores = min(len(os.sched_getaffinity(0)), core_quota())
    # A pool's threads wait for each other, so those that a transform does not size itself avoid the cells' cores.
    cell_cores = sum(thread_count(device) for device in arena.config.devices)
    limit_threads(max(1, int((cores - cell_cores) // arena.transforms.count)))
    return max(1, int(cores // arena.transforms.count))


def load_transforms(version: LiveVersion, threads: int, tuning: Tuning) -> LoadedProgram:
    """Return a version without its members.

    Raises:
        EnsembleError: A transform cannot be loaded.
    """
    device = "cuda" if version.config.has_gpu_workers else "cpu"
    load = partial(load_chain, version.config, version.models, threads=threads, device=device)
    is_provisional = tuning is not Tuning.BEFORE_SERVING and version.number == 0
    if find_functions_options(version.config) is None:
        return LoadedProgram(version, load(), None, is_provisional=is_provisional)
    lifetime = Lifetime()
    with release_root_logger():
        chain = load()
    lifetime.find_files()
    return LoadedProgram(version, chain, lifetime, is_provisional=is_provisional)


def route_modules(program: LoadedProgram, arena: Arena) -> LoadedProgram:
    """Send the calls of the program's torch modules to their GPUs, if any has one."""
    function = find_predict_function(program.chain)
    if not isinstance(function, PredictFunction) or not function.modules.layouts:
        return program
    # These import torch.
    from ensemble_runtime.programs.calls.local_modules import LocalModules
    from ensemble_runtime.programs.calls.module_calls import ModuleBackend, ModuleCalls
    from ensemble_runtime.server.cells.modules.client import ModuleClient

    backend: ModuleBackend = ModuleClient(arena)
    if program.version.config.has_gpu_workers:
        precision = program.version.config.members[0].precision
        backend = LocalModules(function.modules, precision, has_concurrent_requests=function.options.app is not None)
    calls = ModuleCalls(function.modules, backend)
    function.modules.handler = calls.call_module
    return replace(program, module_calls=calls)


def add_members(program: LoadedProgram, arena: Arena, doorbells: Doorbells) -> LoadedProgram:
    """Load, tune and check the members of a version that runs in-process, as a prediction process would.

    Raises:
        EnsembleError: A member cannot be loaded, or it or the rule differs from the samples.
    """
    version = program.version
    config = version.config
    has_uncompiled_trees = _accelerate_direct_calls(program)
    if not config.is_in_process:
        return program

    # The cells of the other set of workers may be serving, so the load must not touch their state.
    view = arena.at(version)
    view.state = memoryview(bytearray(view.state)).cast("Q")
    view.tuning_caches = arena.list_tuning_caches(version.worker_set)
    cells = {member.name: config.cells_of(member.name)[0] for member in config.members}
    for cell in cells.values():
        view.tuning_caches[cell].may_postpone = program.is_provisional
        view.tuning_caches[cell].postpones_all = arena.tuning is Tuning.ON_DEMAND

    _check_rule(version)
    names = _select_members(program)
    if program.is_provisional:
        for member in config.members:
            if has_uncompiled_trees or (member.name not in names and has_engines(member)):
                view.tuning_caches[cells[member.name]].mark_postponed()
    if not names:
        return program
    instance = create_instance(view, [cells[name] for name in names], config.devices[0], version.models, doorbells)
    trim_heap()  # the engines that were only tried
    return replace(program, models={name: instance.model(cells[name]) for name in names})


def start_app(program: LoadedProgram) -> None:
    """Start the lifespan of an ASGI app in its worker, and accelerate the estimators that it loads.

    Raises:
        StartupError: The app has reported a failure.
    """
    app = find_project_app()
    if not isinstance(app, AsgiApp):
        return
    function = find_predict_function(program.chain)
    assert isinstance(function, PredictFunction)
    use_loop(uvloop.new_event_loop())  # `save` does not use it, because it hides connections from audit hooks
    with guard_call(), function.apply_placement():
        app.start()
    function.attach_loaded_models()  # the members' own copies are frozen, so the search does not find them
    _accelerate_direct_calls(program)


def _accelerate_direct_calls(program: LoadedProgram) -> bool:
    """Route the estimators of `predict` that have no member. Return whether a provisional start has left trees out."""
    function = find_predict_function(program.chain)
    config = program.version.config
    if not isinstance(function, PredictFunction) or all(map(disables_engines, config.members)):
        return False
    postpones = program.is_provisional and config.is_in_process
    calls = program.direct_calls
    function.before_call = calls.begin_record
    has_trees = calls.attach_estimators(compiles_trees=not postpones)
    trim_heap()  # the rows that have verified the trees
    return has_trees and postpones


def _check_rule(version: LiveVersion) -> None:
    """Compare the rule with the samples file, as a combiner would."""
    config = version.config
    if rule_traits(config.combination.rule).combines and SAMPLES_KEY in version.models:
        rule = LocalRule(config, [member.weight for member in config.members])
        samples = read_samples(verified_path(version.models[SAMPLES_KEY]), max_requests=0)
        check_rule(rule.combine_values, config, samples, None)


def can_share_members(program: LoadedProgram) -> bool:
    """Return whether the members may be loaded before a fork. The engines of networks compute in their own threads."""
    names = _select_members(program) if program.version.config.is_in_process else []
    formats = {member.model.format for member in program.version.config.members if member.name in names}
    return all(name == ModelFormat.PYTHON or format_info(name).is_tabular for name in formats)


def _select_members(program: LoadedProgram) -> list[str]:
    """Return the members to load. `predict` has its models' own methods, on which a provisional start begins."""
    config = program.version.config
    function = find_predict_function(program.chain)
    if function is None:
        return [member.name for member in config.members]
    replaced = function.find_replaced_members(config)
    names = []
    for member in config.members:
        may_be_faster = has_engines(member) and not program.is_provisional
        if may_be_faster or member.name in replaced:
            names.append(member.name)
    return names
