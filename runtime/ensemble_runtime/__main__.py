"""The `ensemble-runtime` command: `serve`, and the subcommands that ensemblectl and the operator run."""

from __future__ import annotations

import argparse
import json
import os
import resource
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import redirect_stdout
from dataclasses import asdict
from importlib.metadata import version
from pathlib import Path
from typing import Any, TypeVar

from pydantic import ValidationError

from ensemble_runtime.config import Member, RuntimeConfig, Schema
from ensemble_runtime.config.base import format_path
from ensemble_runtime.config.gpu_support import FRAMEWORKS
from ensemble_runtime.config.updates import UPDATE_FILE_VARIABLE
from ensemble_runtime.errors import EnsembleError, ManifestError, ModelEvictedError, ModelNotCachedError
from ensemble_runtime.util import termination_message as report
from ensemble_runtime.util.logs import log_to_stderr
from ensemble_runtime.util.optional_dependencies import install_hint, reduce_garbage_collection

PROGRESS_SECONDS = 1.0
"""Interval between the progress records of `fetch`."""

Document = TypeVar("Document", bound=Schema)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one subcommand and return its exit code (see `ensemble_runtime.errors`)."""
    options = _build_parser().parse_args(arguments)
    log_to_stderr(options.log_level)
    reduce_garbage_collection()
    try:
        if hasattr(options, "cache"):
            from ensemble_runtime.storage.artifacts import enable_artifact_cache

            enable_artifact_cache(options.cache)
        return int(options.command(options))
    except EnsembleError as error:
        print(f"ensemble-runtime: {error}", file=sys.stderr)
        report.write_message(report.format_reason(error), getattr(options, "termination_message", None))
        return error.exit_code
    except ModuleNotFoundError as error:
        if (hint := install_hint(error)) is None:
            raise
        print(f"ensemble-runtime: {hint}", file=sys.stderr)
        return 1


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="ensemble-runtime", description="Inference server for model ensembles.")
    parser.add_argument("--version", action="version", version=version("ensemblectl"))
    parser.add_argument("--log-level", default="INFO", choices=("DEBUG", "INFO", "WARNING", "ERROR"))
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    serve = commands.add_parser("serve", help="serve a runtime configuration until stopped")
    serve.add_argument("document", metavar="CONFIG.json", type=Path)
    serve.add_argument(
        "--fetched", action="store_true", help="pinned models were already fetched, so report a missing one as evicted"
    )
    serve.add_argument(
        "--updates",
        type=Path,
        default=os.environ.get(UPDATE_FILE_VARIABLE) or None,
        metavar="PATH",
        help=f"watch this file for new settings and models (default: ${UPDATE_FILE_VARIABLE})",
    )
    serve.set_defaults(command=_serve)

    fetch = commands.add_parser(
        "fetch", help="download models; prints progress, then the path, sha256 and size of each"
    )
    fetch.add_argument("document", metavar="REQUEST.json", type=Path)
    fetch.add_argument(
        "--cache-mib", type=int, metavar="N", help="evict least recently used models if the cache exceeds this size"
    )
    fetch.add_argument("--missing", action="store_true", help="skip local and cached files without verifying them")
    fetch.set_defaults(command=_fetch)

    upload = commands.add_parser("upload", help="move prediction logs to an object store until stopped")
    upload.add_argument("spool", metavar="DIRECTORY", type=Path)
    upload.add_argument("uri", metavar="URI")
    upload.set_defaults(command=_upload)

    describe = commands.add_parser(
        "describe", help="describe the inputs and outputs of model files; prints one JSON record per line"
    )
    describe.add_argument("document", metavar="REQUEST.json", type=Path)
    describe.set_defaults(command=_describe)

    resolve = commands.add_parser(
        "resolve", help="find the files of Triton, MLflow and OCI models; prints one JSON list per source"
    )
    resolve.add_argument("sources", metavar="SOURCE", nargs="+")
    resolve.set_defaults(command=_resolve)

    unpack = commands.add_parser("unpack", help="write a saved ensemble's members to files; prints one JSON record")
    unpack.add_argument("document", metavar="REQUEST.json", type=Path)
    unpack.set_defaults(command=_unpack)

    export = commands.add_parser("export", help="export a model to ONNX; prints one JSON record")
    export.add_argument("document", metavar="REQUEST.json", type=Path)
    export.set_defaults(command=_export)

    profile = commands.add_parser("profile", help="profile members on devices; prints one JSON record per line")
    profile.add_argument("document", metavar="REQUEST.json", type=Path)
    profile.set_defaults(command=_profile)

    transforms = commands.add_parser("profile-transforms", help="profile transforms; prints one JSON record per line")
    transforms.add_argument("document", metavar="REQUEST.json", type=Path)
    transforms.add_argument("--cache", type=Path, default=default_cache(), help="folder for fetched files")
    transforms.set_defaults(command=_profile_transforms)

    check = commands.add_parser("check", help="validate members against a manifest; one JSON record per member")
    check.add_argument("document", metavar="REQUEST.json", type=Path)
    check.set_defaults(command=_check)

    lengths = commands.add_parser("lengths", help="find the maximum input length; one JSON record per member")
    lengths.add_argument("document", metavar="REQUEST.json", type=Path)
    lengths.set_defaults(command=_lengths)

    interference = commands.add_parser("interference", help="measure the interference of pairs of members on a device")
    interference.add_argument("document", metavar="REQUEST.json", type=Path)
    interference.set_defaults(command=_interference)

    partition = commands.add_parser("partition", help="partition a model over two devices; prints JSON records")
    partition.add_argument("document", metavar="REQUEST.json", type=Path)
    partition.set_defaults(command=_partition)

    evaluate = commands.add_parser("evaluate", help="evaluate members individually and combined; one JSON record")
    evaluate.add_argument("document", metavar="REQUEST.json", type=Path)
    evaluate.set_defaults(command=_evaluate)

    optimize = commands.add_parser("optimize", help="find the cheapest way to serve; prints progress, then a report")
    optimize.add_argument("document", metavar="REQUEST.json", type=Path)
    optimize.set_defaults(command=_optimize)

    recall = commands.add_parser("recall", help="write the outputs that `optimize` has stored; prints JSON records")
    recall.add_argument("document", metavar="REQUEST.json", type=Path)
    recall.add_argument("--cache", type=Path, default=default_cache(), help="folder for fetched models")
    recall.set_defaults(command=_recall)

    verify = commands.add_parser("verify", help="compare served outputs with the libraries'; one record per member")
    verify.add_argument("document", metavar="REQUEST.json", type=Path)
    verify.add_argument("--cache", type=Path, default=default_cache(), help="folder for fetched models")
    verify.set_defaults(command=_verify)

    nnunet = commands.add_parser("nnunet", help="export folds, run nnU-Net, or compare masks; prints JSON records")
    nnunet.add_argument("action", choices=("export", "predict", "compare"))
    nnunet.add_argument("document", metavar="REQUEST.json", type=Path)
    nnunet.set_defaults(command=_nnunet)

    autogluon = commands.add_parser("autogluon", help="import a predictor, or compare with it; prints one JSON record")
    autogluon.add_argument("action", choices=("import", "verify"))
    autogluon.add_argument("document", metavar="REQUEST.json", type=Path)
    autogluon.set_defaults(command=_autogluon)

    split = commands.add_parser("split", help="write the rows that transforms make of items; prints JSON records")
    split.add_argument("document", metavar="REQUEST.json", type=Path)
    split.add_argument("--cache", type=Path, default=default_cache(), help="folder for fetched files")
    split.set_defaults(command=_split)

    doctor = commands.add_parser("doctor", help="check this machine; prints one JSON record per check")
    doctor.add_argument("--shared-bytes", type=int, default=0, metavar="N", help="the shared memory that is needed")
    doctor.set_defaults(command=_doctor)

    probe = commands.add_parser("probe", help="check that a framework can compute on a GPU; prints one JSON record")
    probe.add_argument("framework", choices=FRAMEWORKS)
    probe.add_argument("uuid", metavar="UUID")
    probe.set_defaults(command=_probe)

    engines = commands.add_parser("engines", help="compare each engine with the reference model; prints JSON records")
    engines.add_argument("document", metavar="REQUEST.json", type=Path)
    engines.set_defaults(command=_engines)

    for command in (serve, fetch, describe, profile, check, engines, lengths, interference, partition, optimize):
        command.add_argument("--cache", type=Path, default=default_cache(), help="folder for fetched models")
    for command in (fetch, profile, transforms, partition):
        command.add_argument(
            "--pins",
            type=Path,
            metavar="PATH",
            help="JSON file of digests by URI: fetch adds its downloads, and the others then use the cached files",
        )
    for command in (serve, profile, transforms, partition):
        command.add_argument(
            "--termination-message",
            type=Path,
            metavar="PATH",
            help="also write the failure reason or the profile records to this Kubernetes termination log",
        )

    devices = commands.add_parser("devices", help="print this machine's devices as JSON")
    devices.add_argument(
        "--cores-per-device", type=int, default=1, metavar="N", help="cores per CPU device (default 1)"
    )
    devices.set_defaults(command=_devices)
    return parser


def default_cache() -> Path:
    """Return the model cache folder: $XDG_CACHE_HOME/ensembles/models, by default under ~/.cache."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ensembles" / "models"


def _serve(options: argparse.Namespace) -> int:
    # Set before numpy is imported: OpenBLAS would start threads, which do not survive a fork.
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    from ensemble_runtime.devices import discovery
    from ensemble_runtime.gateway.server import serve_until_stopped, validate_serving_files
    from ensemble_runtime.supervise import supervisor

    # Containers start with a soft limit of 1,024 descriptors, too few for many members or clients.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    config = _read_document(options.document, RuntimeConfig)
    validate_serving_files(config.serving)
    config = config.model_copy(
        update={"devices": discovery.resolve_slots(config.devices, discovery.required_memory(config))}
    )
    try:
        return supervisor.run(config, options.cache, serve_until_stopped, options.updates)
    except ModelNotCachedError as error:
        if not options.fetched:
            raise
        raise ModelEvictedError(f"evicted from the cache after it was fetched: {error}") from error


def _fetch(options: argparse.Namespace) -> int:
    from ensemble_runtime.profiling.profiler import FetchRequest
    from ensemble_runtime.storage.cache import fetch, is_available_locally, trim_cache

    fetched = []  # holds the leases, so that none of these is evicted below
    for member in _read_document(options.document, FetchRequest).members:
        if options.missing and all(is_available_locally(source, options.cache) for source in member.sources):
            continue
        model, *others = [fetch(source, options.cache, _progress_reporter(member.name)) for source in member.sources]
        fetched += [model, *others]
        if options.pins is not None:
            found = {source.uri: file.sha256 for source, file in zip(member.sources, (model, *others), strict=True)}
            options.pins.write_text(json.dumps(_read_pins(options.pins) | found))
        record = {"member": member.name, "path": str(model.path), "sha256": model.sha256, "size": model.size}
        _emit(record | {"files": model.stamps or {}})
    if options.cache_mib is not None:
        trim_cache(options.cache, options.cache_mib * 2**20)
    return 0


def _upload(options: argparse.Namespace) -> int:
    from ensemble_runtime.storage.upload import upload_until_stopped

    upload_until_stopped(options.spool, options.uri)
    return 0


def _read_pins(path: Path | None) -> dict[str, str]:
    """Return the digests by URI that `fetch --pins` recorded."""
    return dict(json.loads(path.read_text())) if path is not None and path.exists() else {}


def _pin_member(member: Member, path: Path | None) -> Member:
    """Pin a member's model to the file that was fetched for it, so that loading it needs no credentials."""
    digest = member.model.sha256 or _read_pins(path).get(member.model.uri)
    return member.model_copy(update={"model": member.model.model_copy(update={"sha256": digest})})


def _describe(options: argparse.Namespace) -> int:
    from ensemble_runtime.config.model_description import DescriptionRequest
    from ensemble_runtime.tools.describe import describe

    for described in describe(_read_document(options.document, DescriptionRequest), options.cache):
        _emit(described.model_dump(mode="json", by_alias=True, exclude_none=True))
    return 0


def _unpack(options: argparse.Namespace) -> int:
    from ensemble_runtime.config.unpacking import UnpackRequest
    from ensemble_runtime.tools.unpacking import unpack_ensemble

    with redirect_stdout(sys.stderr):  # the libraries print, and stdout carries the result
        ensemble = unpack_ensemble(_read_document(options.document, UnpackRequest))
    _emit(ensemble.model_dump(mode="json", by_alias=True))
    return 0


def _resolve(options: argparse.Namespace) -> int:
    from ensemble_runtime.tools.sources import resolve_source

    for source in options.sources:
        _emit([model.model_dump(mode="json", by_alias=True) for model in resolve_source(source)])
    return 0


def _export(options: argparse.Namespace) -> int:
    from ensemble_runtime.tools.export import ExportRequest, export

    _emit(export(_read_document(options.document, ExportRequest)))
    return 0


def _progress_reporter(member: str) -> Callable[[int, int | None], None]:
    """Return a callback that prints download progress periodically; a fast download prints nothing."""
    last_report: float | None = None

    def report_progress(count: int, total: int | None) -> None:
        nonlocal last_report
        now = time.monotonic()
        if last_report is None:
            last_report = now
        elif now - last_report >= PROGRESS_SECONDS:
            last_report = now
            _emit({"member": member, "bytes": count, "ofBytes": total})

    return report_progress


def _profile(options: argparse.Namespace) -> int:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # before numpy is imported, as in `_serve`
    from ensemble_runtime.devices import discovery
    from ensemble_runtime.profiling.profiler import ProfileRequest, profile

    request = _read_document(options.document, ProfileRequest)
    members = tuple(_pin_member(member, options.pins) for member in request.members)
    # The profiles of a member that the manifest does not pin are keyed by its file's digest alone.
    keys = {new.digest: new.model.sha256 for old, new in zip(request.members, members, strict=True) if not old.digest}
    request = request.model_copy(update={"members": members})
    no_memory = {device.name: 0 for device in request.devices}  # memory needs are unknown until profiled
    request = request.model_copy(update={"devices": discovery.resolve_slots(request.devices, no_memory)})
    measured: dict[tuple[object, ...], dict[str, Any]] = {}
    for record in profile(request, options.cache):
        if key := keys.get(record.get("digest")):
            record["digest"] = key
        _emit(record)
        if "seconds" in record:
            # Written after every record, so that partial results survive an OOM kill of the container.
            measured[tuple(record[key] for key in ("digest", "deviceType", "precision", "batchSize"))] = record
            report.write_message(report.pack([*measured.values()]), options.termination_message)
    return 0


def _profile_transforms(options: argparse.Namespace) -> int:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # before numpy is imported, as in `_serve`
    from ensemble_runtime.config.transforms.profiling import TransformProfileRequest
    from ensemble_runtime.profiling.transforms import profile_transforms

    request = _read_document(options.document, TransformProfileRequest)
    with redirect_stdout(sys.stderr):  # a transform may print
        records = profile_transforms(request, options.cache, _read_pins(options.pins))
    for record in records:
        _emit(record)
    report.write_message(report.pack(records), options.termination_message)
    return 0


def _check(options: argparse.Namespace) -> int:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # before numpy is imported, as in `_serve`
    from ensemble_runtime.devices import discovery
    from ensemble_runtime.profiling.profiler import CheckRequest, check

    request = _read_document(options.document, CheckRequest)
    (device,) = discovery.resolve_slots((request.device,))
    for record in check(request.model_copy(update={"device": device}), options.cache):
        _emit(record)
    return 0


def _lengths(options: argparse.Namespace) -> int:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # before numpy is imported, as in `_serve`
    from ensemble_runtime.devices import discovery
    from ensemble_runtime.tools.lengths import LengthsRequest, measure_lengths

    request = _read_document(options.document, LengthsRequest)
    (device,) = discovery.resolve_slots((request.device,))
    for record in measure_lengths(request.model_copy(update={"device": device}), options.cache):
        _emit(record)
    return 0


def _interference(options: argparse.Namespace) -> int:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # before numpy is imported, as in `_serve`
    from ensemble_runtime.profiling.interference import PairsRequest, measure_interference

    for record in measure_interference(_read_document(options.document, PairsRequest), options.cache):
        _emit(record)
    return 0


def _partition(options: argparse.Namespace) -> int:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # before numpy is imported, as in `_serve`
    from ensemble_runtime.devices import discovery
    from ensemble_runtime.partition.report import PROFILE_KEYS, PartitionRequest, report_partitions

    request = _read_document(options.document, PartitionRequest)
    request = request.model_copy(update={"member": _pin_member(request.member, options.pins)})
    if request.simulated is None:
        first, second = discovery.resolve_slots(request.devices, {device.name: 0 for device in request.devices})
        request = request.model_copy(update={"devices": (first, second)})
    measured: list[dict[str, Any]] = []

    def report_progress(done: int, total: int) -> None:
        if request.chart:  # interactive use
            _emit({"measured": done, "of": total})

    for record in report_partitions(request, options.cache, report_progress):
        _emit(record)
        measured.append({name: record[name] for name in PROFILE_KEYS})
        report.write_message(report.pack(measured), options.termination_message)
    return 0


def _evaluate(options: argparse.Namespace) -> int:
    from ensemble_runtime.evaluation.evaluator import EvaluationRequest, evaluate

    _emit(evaluate(_read_document(options.document, EvaluationRequest)))
    return 0


def _optimize(options: argparse.Namespace) -> int:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # before numpy is imported, as in `_serve`
    from ensemble_runtime.evaluation.optimizer import OptimizationRequest, optimize

    _emit(optimize(_read_document(options.document, OptimizationRequest), options.cache, _emit))
    return 0


def _recall(options: argparse.Namespace) -> int:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # before numpy is imported, as in `_serve`
    from ensemble_runtime.evaluation.recall import RecallRequest, recall_outputs

    _emit(recall_outputs(_read_document(options.document, RecallRequest), options.cache, _emit))
    return 0


def _verify(options: argparse.Namespace) -> int:
    from ensemble_runtime.config.library_check import LibraryCheckRequest
    from ensemble_runtime.verification.check import check_members

    for check in check_members(_read_document(options.document, LibraryCheckRequest), options.cache):
        _emit(check.model_dump(by_alias=True))
    return 0


def _nnunet(options: argparse.Namespace) -> int:
    from ensemble_runtime.config.nnunet import FoldExportRequest, MaskComparisonRequest, ReferenceRequest

    if options.action == "export":
        from ensemble_runtime.integrations.nnunet.export import export_folds

        _emit(export_folds(_read_document(options.document, FoldExportRequest)).model_dump(by_alias=True))
        return 0
    from ensemble_runtime.integrations.nnunet.reference import compare_masks, predict_reference_masks

    if options.action == "predict":
        for mask in predict_reference_masks(_read_document(options.document, ReferenceRequest)):
            _emit({"mask": str(mask)})
    else:
        for comparison in compare_masks(_read_document(options.document, MaskComparisonRequest)):
            _emit(comparison.model_dump(by_alias=True))
    return 0


def _autogluon(options: argparse.Namespace) -> int:
    from ensemble_runtime.config.autogluon import PredictorCheckRequest, PredictorImportRequest
    from ensemble_runtime.integrations.autogluon.check import check_predictor
    from ensemble_runtime.integrations.autogluon.conversion.predictor import import_predictor

    with redirect_stdout(sys.stderr):  # the libraries print, and stdout carries the result
        if options.action == "import":
            record = import_predictor(_read_document(options.document, PredictorImportRequest))
        else:
            check = check_predictor(_read_document(options.document, PredictorCheckRequest))
            record = check.model_dump(by_alias=True)
    _emit(record)
    return 0


def _split(options: argparse.Namespace) -> int:
    from ensemble_runtime.config.item_split import SplitRequest
    from ensemble_runtime.transforms.sampling import write_rows

    for rows in write_rows(_read_document(options.document, SplitRequest), options.cache):
        _emit(rows.model_dump(mode="json", by_alias=True))
    return 0


def _doctor(options: argparse.Namespace) -> int:
    from ensemble_runtime.tools.doctor import check_machine

    for finding in check_machine(options.shared_bytes):
        _emit(asdict(finding))
    return 0


def _probe(options: argparse.Namespace) -> int:
    from ensemble_runtime.tools.doctor import probe_gpu

    _emit(asdict(probe_gpu(options.framework, options.uuid)))
    return 0


def _engines(options: argparse.Namespace) -> int:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # before numpy is imported, as in `_serve`
    from ensemble_runtime.profiling.engine_check import EngineCheckRequest, check_engines

    for record in check_engines(_read_document(options.document, EngineCheckRequest), options.cache):
        _emit(record)
    return 0


def _devices(options: argparse.Namespace) -> int:
    from ensemble_runtime.devices.discovery import discover

    found = discover(cores_per_device=options.cores_per_device)
    _emit([device.model_dump(mode="json", by_alias=True, exclude_defaults=True) for device in found])
    return 0


def _read_document(path: Path, document: type[Document]) -> Document:
    """Read and validate a JSON document; the error lists each invalid field on its own line."""
    try:
        return document.model_validate_json(path.read_bytes())
    except OSError as error:
        raise ManifestError(f"{path}: {error.strerror}") from error
    except ValidationError as error:
        errors = "\n".join(f"  {format_path(fault['loc']) or 'document'}: {fault['msg']}" for fault in error.errors())
        raise ManifestError(f"{path}: {error.error_count()} fault(s)\n{errors}") from error


def _emit(record: object) -> None:
    sys.stdout.write(json.dumps(record) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
