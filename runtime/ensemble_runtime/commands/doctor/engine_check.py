"""Compares each engine with the reference model on one device, for `ensemblectl doctor`."""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from ensemble_runtime.commands.messages.profiling import EngineCheckRequest
from ensemble_runtime.config import DeviceKind, Member
from ensemble_runtime.config.capacity.gpu_support import FRAMEWORKS, Finding, get_framework
from ensemble_runtime.config.member import Engines
from ensemble_runtime.data.storage.cache import FetchedModel, fetch_member, verified_path, verified_prepare_path
from ensemble_runtime.models.backends.checks import summarize_error, warm_up
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.models.backends.registry import architecture_hash
from ensemble_runtime.models.devices import binding
from ensemble_runtime.models.engines.autotune import UNVERIFIED
from ensemble_runtime.models.engines.registry import ENGINES, UNAVAILABLE_MESSAGE
from ensemble_runtime.models.engines.tuning_cache import REFERENCE, TuningCache
from ensemble_runtime.models.members.loader import load_member

_MAX_GROUP_SIZE = 4


class _Trial(logging.Handler):
    """Collects the decisions and the log records of loading a model with one engine."""

    def __init__(self, engine: str) -> None:
        super().__init__()
        self.engine, self.cache, self._decisions = engine, TuningCache(self), ""
        self.rejections: list[logging.LogRecord] = []

    def get(self) -> str:
        return self._decisions

    def set(self, message: str) -> None:
        self._decisions = message

    def emit(self, record: logging.LogRecord) -> None:
        if f"engine '{self.engine}'" in record.getMessage():
            self.rejections.append(record)


def check_engines(request: EngineCheckRequest, cache: Path) -> Iterator[dict[str, Any]]:
    """Bind this process to the device, and load each member and fused group with one pinned engine at a time.

    Yields:
        ``{"started": CHECK}`` before each check, so that the caller can attribute a crash, and then its `Finding`.

    Raises:
        EnsembleError: The device or a model file is unavailable.
    """
    binding.bind(request.device)
    REAL_ROWS.fetch(request.verification, cache)
    files = {member.name: fetch_member(member, cache) for member in request.members}
    kinds = ("gpu", "stream") if request.device.kind is DeviceKind.GPU else ("cpu", "pipeline")
    subjects = [([member], [REFERENCE, *_list_engines(member, kinds)]) for member in request.members]
    subjects += [(group, _list_engines(group[0], ("fusion",))) for group in _group_members(request.members, files)]
    for members, engines in subjects:
        for engine in engines:
            check = f"{'+'.join(member.name for member in members)} on {request.device.type}: {engine}"
            if check not in request.skip:
                yield {"started": check}
                finding = _run_trial(check, engine, partial(_load, request, files, members, engine))
                yield asdict(finding)
                if engine == REFERENCE and finding.status == "error":
                    break


def _list_engines(member: Member, kinds: Sequence[str]) -> list[str]:
    """Return the engines of some kinds that the manifest allows. A plug-in's format gets all other frameworks'."""
    framework = get_framework(member.model.format)
    engines = []
    for name in ENGINES.list_names():
        prefix, _, rest = name.partition(".")
        kind, _, _ = rest.partition(".")
        is_for_format = prefix == framework if framework else prefix not in FRAMEWORKS
        if kind in kinds and is_for_format and member.allows_engine(name):
            engines.append(name)
    return engines


def _group_members(members: Sequence[Member], files: Mapping[str, FetchedModel]) -> list[list[Member]]:
    """Return the first few members of each architecture that occurs more than once."""
    groups: dict[object, list[Member]] = {}
    for member in (member for member in members if member.can_fuse):
        file, model_format = files[member.name], member.model.format
        architecture = architecture_hash(verified_path(file), model_format) or file.sha256
        groups.setdefault((architecture, *member.fusion_key), []).append(member)
    return [group[:_MAX_GROUP_SIZE] for group in groups.values() if len(group) > 1]


def _run_trial(check: str, engine: str, load: Callable[[TuningCache], None]) -> Finding:
    trial, logger = _Trial(engine), logging.getLogger("ensemble_runtime.models.engines")
    remedy = f"add `engines: {{disable: [{engine}]}}` to the member, and report this output as a bug"
    logger.setLevel(logging.INFO)
    logger.addHandler(trial)
    try:
        load(trial.cache)
    except Exception as error:  # libraries raise many classes without a common base
        remedy = "fix the model or the manifest" if engine == REFERENCE else remedy
        return Finding(check, "error", summarize_error(error), remedy)
    finally:
        logger.removeHandler(trial)
        gc.collect()
    if engine == REFERENCE:
        return Finding(check, "ok", "loads and runs")
    if engine in trial.cache.list_active():
        return Finding(check, "ok", "matches the reference")
    if not trial.rejections:
        return Finding(check, "skipped", "does not apply to this model")
    record = trial.rejections[-1]
    detail = record.getMessage().rpartition(f"'{engine}'")[2].lstrip(": ")
    if record.msg == UNAVAILABLE_MESSAGE:
        cause, _, remedy = detail.partition("; ")
        return Finding(check, "warning", cause, remedy)
    if detail == UNVERIFIED:
        return Finding(check, "warning", detail, "none is needed: the slower reference model serves")
    if record.levelno >= logging.WARNING:
        return Finding(check, "error", detail, remedy)
    return Finding(check, "skipped", detail)


def _load(
    request: EngineCheckRequest,
    files: Mapping[str, FetchedModel],
    members: Sequence[Member],
    engine: str,
    cache: TuningCache,
) -> None:
    """Load members as their cell would, with every engine but one disabled."""
    others = tuple(name for name in ENGINES.list_names() if name != engine)
    only = Engines.model_construct(pin=None if engine == REFERENCE else (engine,), disable=others)
    members = [member.model_copy(update={"engines": only}) for member in members]
    inputs, outputs, device, size = request.inputs, request.outputs, request.device, request.batch_size
    paths, models = [verified_path(files[member.name]) for member in members], []
    for member, path in zip(members, paths, strict=True):
        prepare = verified_prepare_path(files[member.name])
        models.append(load_member(member, path, inputs, outputs, device, None, prepare, cache=cache))
        warm_up(member.name, models[-1], inputs, outputs, size)
    if len(members) > 1:
        from ensemble_runtime.models.engines.fusion.group import FusionGroup
        from ensemble_runtime.models.members.fusion import fuse_members

        fuse_members(FusionGroup(members, models, paths, inputs, outputs, device), size, cache)
    elif ".stream." in engine:
        from ensemble_runtime.commands.profiling.gpu import GpuProfiler

        GpuProfiler(members[0], models[0], inputs, outputs, cache).seconds(size, lambda _: 0.0)
