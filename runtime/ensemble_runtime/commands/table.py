"""The built-in subcommands. The toolkit and plug-ins add theirs to the entry-point group `ensembles.commands`."""

from __future__ import annotations

import os
from pathlib import Path
from types import NoneType
from typing import Any

from ensemble_runtime.checks.comparison import StepMismatch
from ensemble_runtime.commands.base import CACHE, Command, Option
from ensemble_runtime.commands.messages import profiling
from ensemble_runtime.commands.messages.fetch import FetchedFile, FetchProgress, FetchRequest
from ensemble_runtime.commands.messages.frames import FramesRequest
from ensemble_runtime.commands.messages.own_code import OwnCodeRate, OwnCodeRequest
from ensemble_runtime.commands.messages.partition import PartitionProgress, PartitionReport
from ensemble_runtime.commands.messages.profiles import MemberRecord, ProfilingProgress, TransformRecord
from ensemble_runtime.commands.messages.replay import ReplayRequest
from ensemble_runtime.commands.messages.split import SplitRequest, SplitRows
from ensemble_runtime.config import Device, RuntimeConfig
from ensemble_runtime.config.capacity.gpu_support import FRAMEWORKS, Finding
from ensemble_runtime.config.rollouts.updates import UPDATE_FILE_VARIABLE
from ensemble_runtime.config.transforms.profiling import TransformProfileRequest
from ensemble_runtime.util.registry import Registry

_PINS = Option(
    "--pins",
    type=Path,
    metavar="PATH",
    help="JSON file of digests by URI: fetch adds its downloads, and the others then use the cached files",
)
_TERMINATION_MESSAGE = Option(
    "--termination-message",
    type=Path,
    metavar="PATH",
    help="also write the failure reason or the profile records to this Kubernetes termination log",
)
_FETCHED = Option("--fetched", action="store_true", help="report a missing pinned model as evicted from the cache")
_UPDATES = Option(
    "--updates",
    type=Path,
    default=os.environ.get(UPDATE_FILE_VARIABLE) or None,
    metavar="PATH",
    help=f"watch this file for new settings and models (default: ${UPDATE_FILE_VARIABLE})",
)
_CACHE_MIB = Option("--cache-mib", type=int, metavar="N", help="evict least recently used models above this cache size")
_MISSING = Option("--missing", action="store_true", help="skip local and cached files without verifying them")
_SHARED_BYTES = Option("--shared-bytes", type=int, default=0, metavar="N", help="the shared memory that is needed")
_CORES = Option("--cores-per-device", type=int, default=1, metavar="N", help="cores per CPU device (default 1)")
_SIDECAR_OPTIONS = (
    Option("--updates", type=Path, required=True, metavar="PATH", help="the server's update file"),
    Option("--address", required=True, metavar="NAME", help="the abstract Unix socket to listen on"),
    Option("--file", action="append", required=True, metavar="NAME", help="a member, or spec.verification"),
)
_POD_OPTIONS = (CACHE, _PINS, _TERMINATION_MESSAGE)
_PROFILER = ("ensemble_runtime.commands.profiling.profiler",)

# Each entry has one line for its name and help, one for its handler, and one for its request, result and options.
# fmt: off
SERVE = Command(
    "serve", "serve a runtime configuration until stopped",
    "ensemble_runtime.commands.serve:serve_config",
    RuntimeConfig, NoneType, (CACHE, _FETCHED, _UPDATES, _TERMINATION_MESSAGE), forks=True,
)
FETCH: Command[FetchRequest, FetchedFile | FetchProgress] = Command(
    "fetch", "download models",
    "ensemble_runtime.commands.handlers:fetch_members",
    FetchRequest, FetchedFile | FetchProgress, (CACHE, _CACHE_MIB, _MISSING, _PINS), emits=True,
)
FETCH_UPDATES = Command(
    "fetch-updates", "download a server's new models",
    "ensemble_runtime.server.supervise.download_sidecar:serve_downloads",
    RuntimeConfig, NoneType, (CACHE, *_SIDECAR_OPTIONS),
)
UPLOAD = Command(
    "upload", "keep moving prediction logs to an object store",
    "ensemble_runtime.data.storage.upload:upload_until_stopped",
    NoneType, NoneType, (Option("spool", metavar="DIRECTORY", type=Path), Option("uri", metavar="URI")),
)
PROFILE: Command[profiling.ProfileRequest, MemberRecord | ProfilingProgress] = Command(
    "profile", "profile members on devices",
    "ensemble_runtime.commands.handlers:profile_members",
    profiling.ProfileRequest, MemberRecord | ProfilingProgress, _POD_OPTIONS, forks=True, preload=_PROFILER,
)
PROFILE_TRANSFORMS = Command(
    "profile-transforms", "profile transforms",
    "ensemble_runtime.commands.handlers:profile_chain",
    TransformProfileRequest, TransformRecord, _POD_OPTIONS, forks=True,
)
CHECK = Command(
    "check", "validate members against a manifest",
    "ensemble_runtime.commands.handlers:check_members",
    profiling.CheckRequest, profiling.CheckResult, (CACHE,), forks=True, preload=_PROFILER,
)
LENGTHS = Command(
    "lengths", "find the maximum input length of members",
    "ensemble_runtime.commands.handlers:find_lengths",
    profiling.DeviceRequest, profiling.MemberLengths, (CACHE,), forks=True,
)
INTERFERENCE = Command(
    "interference", "time pairs of members on a device",
    "ensemble_runtime.commands.profiling.interference:measure_interference",
    profiling.PairsRequest, profiling.Interference, (CACHE,), forks=True,
)
PARTITION: Command[profiling.PartitionRequest, PartitionReport | PartitionProgress] = Command(
    "partition", "partition a model over two devices",
    "ensemble_runtime.commands.handlers:partition_member",
    profiling.PartitionRequest, PartitionReport | PartitionProgress, _POD_OPTIONS, forks=True, emits=True,
)
SPLIT = Command(
    "split", "write the rows that transforms make of items",
    "ensemble_runtime.commands.split:write_rows",
    SplitRequest, SplitRows, (CACHE,),
)
REPLAY = Command(
    "replay", "run the transforms on stored requests",
    "ensemble_runtime.commands.replay:replay_requests",
    ReplayRequest, StepMismatch, (CACHE,),
)
OWN_CODE = Command(
    "own-code", "time a saved program without a server",
    "ensemble_runtime.commands.own_code:measure_own_code",
    OwnCodeRequest, OwnCodeRate, (CACHE,),
)
FRAMES = Command(
    "frames", "run a vectorized function on tables",
    "ensemble_runtime.commands.frames:serve_frames",
    FramesRequest, NoneType, (CACHE,), forks=True,
)
DOCTOR = Command(
    "doctor", "check this machine",
    "ensemble_runtime.commands.doctor.machine:check_machine",
    NoneType, Finding, (_SHARED_BYTES,),
)
PROBE = Command(
    "probe", "check that a framework can compute on a GPU",
    "ensemble_runtime.commands.doctor.machine:probe_gpu",
    NoneType, Finding, (Option("framework", choices=FRAMEWORKS), Option("uuid", metavar="UUID")),
)
ENGINES: Command[profiling.EngineCheckRequest, Finding | profiling.StartedCheck] = Command(
    "engines", "compare each engine with the reference model",
    "ensemble_runtime.commands.doctor.engine_check:check_engines",
    profiling.EngineCheckRequest, Finding | profiling.StartedCheck, (CACHE,), forks=True,
)
BUILTIN_ENSEMBLE = Command(
    "builtin-ensemble", "write a small ensemble",
    "ensemble_runtime.commands.doctor.builtin_ensemble:write_ensemble",
    profiling.BuiltinEnsembleRequest, profiling.BuiltinEnsemble,
)
DEVICES = Command(
    "devices", "print this machine's devices",
    "ensemble_runtime.commands.handlers:list_devices",
    NoneType, list[Device], (_CORES,),
)
# fmt: on

BUILT_IN_COMMANDS = {command.name: command for command in list(globals().values()) if isinstance(command, Command)}
PLUGIN_COMMANDS: Registry[Command[Any, Any]] = Registry("ensembles.commands")
