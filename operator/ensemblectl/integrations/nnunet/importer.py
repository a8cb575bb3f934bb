"""Imports a result folder of nnU-Net v2: each fold becomes a member, and transforms do what its predictor does.

Scans are far larger than the default limits allow. The memory limits are therefore chosen from the median scan of the
training set.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from pathlib import Path

from ensemble_operator.manifests.resources import MIB, PROCESSES_BYTES, TORCH_BYTES, compute_body_bytes
from ensemble_runtime.config import IN_FLIGHT, Serving
from ensemble_runtime.config.capacity.sizes import GPU_CELL_BYTES, MAX_ARENA_BYTES
from ensemble_runtime.config.serving import MAX_DURATION_MS, MAX_TIMEOUT_MS
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemble_runtime.integrations.nnunet.formats import FORMATS
from ensemble_runtime.integrations.nnunet.memory import NetworkSize, ScanSize, estimate_scan_bytes
from ensemble_runtime.integrations.nnunet.options import MAX_VOXELS, PLANS, can_be_color_image
from ensemble_runtime.integrations.nnunet.schema import (
    LOGITS,
    MODEL_FILE,
    PATCH,
    NnUNetModel,
    name_image_inputs,
    name_member,
    read_model,
)
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.importers.base import ImportedEnsemble, Importer, ImportRequest
from ensemblectl.integrations.nnunet.commands import EXPORT_FOLDS, ExportedFolds, FoldExportRequest
from ensemblectl.util.messages import format_names, note_if_no_tty

_FOLD = re.compile(r"fold_(0|[1-9]\d*|all)")
_DATASET = re.compile(r"Dataset\d{3}.*")
_FINAL_CHECKPOINT = "checkpoint_final.pth"
_BEST_CHECKPOINT = "checkpoint_best.pth"
_POSTPROCESSING = "postprocessing.pkl"
_UNLIMITED_WINDOWS = {"maxWindows": 2**20, "maxOutputElements": 2**36}
"""`totalScanMemoryMib` has already limited the scan."""
_MIN_QUEUE_ROWS = 4
"""A scan gets three of them: one that is predicted, one that is copied from the device, and one that is merged."""
_MAX_QUEUE_ROWS = 8
"""Each row is work for every fold, so this many keep 16 GPUs busy with five folds."""
_ARENA_BYTES = 2 * 2**30
_GIB = 2**30
_SIZE_MARGIN = 3
"""The memory admits scans of this multiple of the median size, unless that takes more than `_AMPLE_SCAN_MIB`."""
_MIN_SCAN_MIB = 4096
_AMPLE_SCAN_MIB = 9728
"""With this much, the pod for a CT of 512 x 512 x 300 with 14 classes stays within 20 GiB."""
_MIN_BODY_MIB = 256
_MAX_BODY_MIB = 4096
_WORKERS_BYTES = 2 * 800 * MIB
"""About the memory of the two default transform workers, with nnU-Net and torch. A pod requests what was profiled."""


def _is_result_folder(path: Path) -> bool:
    has_plans = (path / "plans.json").is_file() or (path / "plans.pkl").is_file()
    return has_plans and any(path.glob("fold_*/"))


def _holds_several_configurations(path: Path) -> bool:
    """Return whether a folder is a data set's, or one that `nnUNetv2_find_best_configuration` wrote for a pair."""
    if _DATASET.fullmatch(path.name):
        return sum(map(_is_result_folder, path.glob("*/"))) > 1
    return path.name.startswith("ensemble___") and (path / "plans.json").is_file()


def _is_nnunet_folder(path: Path) -> bool:
    return _is_result_folder(path) or _holds_several_configurations(path)


def _convert(request: ImportRequest) -> ImportedEnsemble:
    folder = request.path
    if not request.is_only_argument or not _is_result_folder(folder):
        raise ManifestError(
            f"{folder}: a combination of nnU-Net configurations, such as 2d and 3d_fullres, is not supported, and "
            "neither is one with other models; pass only one result folder, whose folds become the members"
        )
    if not (folder / "plans.json").is_file():
        raise ModelInvalidError(f"{folder}: nnU-Net v1 is not supported; train the model with nnunetv2")
    checkpoint = _choose_checkpoint(request)
    folds = _choose_folds(request, checkpoint)
    export = FoldExportRequest(
        folder=folder,
        folds=folds,
        checkpoint=checkpoint,
        postprocessing=_find_postprocessing(request, folds),
        destination=request.export_folder,
    )
    note_if_no_tty(f"exporting the folds {format_names(folds)} to ONNX")
    (exported,) = run_runtime_command(EXPORT_FOLDS, export)
    model = read_model(request.export_folder / MODEL_FILE)
    _report_decisions(request, model, exported)

    patch_shape = [len(model.channel_names), *exported.patch_size]
    logits_shape = [exported.heads, *exported.patch_size]
    network = NetworkSize(len(model.channel_names), exported.heads, math.prod(exported.patch_size))
    scan_memory_mib = _choose_scan_memory(model, network, request.decisions)
    serving = declare_serving(patch_shape, logits_shape, len(folds)) | {"maxBodyMib": _choose_body_mib(model)}
    request.decisions.add(_describe_pod_memory(network, len(folds), scan_memory_mib, serving))
    return ImportedEnsemble(
        {
            "transforms": _declare_transforms(request, model, exported, scan_memory_mib),
            "inputs": [{"name": PATCH, "datatype": "FP32", "shape": patch_shape}],
            # nnU-Net averages and blends raw logits, and takes the softmax only at the end.
            "outputs": [{"name": LOGITS, "datatype": "FP32", "shape": logits_shape, "kind": "Regression"}],
            "members": [_declare_member(request, fold) for fold in folds],
            "combination": {"rule": "Mean"},
            "serving": serving,
            # A new pod may wait for the device of one that drains, and then needs its startup time.
            "rollout": {"progressTimeoutSeconds": 2 * MAX_DURATION_MS // 1000},
        }
    )


def _choose_checkpoint(request: ImportRequest) -> str:
    """Return the file name of the folds' checkpoints. All folds use the same one, as in nnU-Net."""
    name = request.hints.model
    if name is not None:
        available = sorted({path.name for path in request.path.glob("fold_*/*.pth")})
        if name not in available:
            raise ManifestError(f"--model: got {name}, expected a checkpoint of the folds: {format_names(available)}")
        return name
    has_final = any(request.path.glob(f"fold_*/{_FINAL_CHECKPOINT}"))
    if has_final or not any(request.path.glob(f"fold_*/{_BEST_CHECKPOINT}")):
        return _FINAL_CHECKPOINT
    request.decisions.add(f"no fold has a {_FINAL_CHECKPOINT}, so the members are the folds' {_BEST_CHECKPOINT}")
    return _BEST_CHECKPOINT


def _choose_folds(request: ImportRequest, checkpoint: str) -> tuple[str, ...]:
    """Return the finished folds of the cross-validation, or else `all`, and report the others."""
    matches = (_FOLD.fullmatch(path.name) for path in request.path.glob("fold_*/"))
    found = sorted((match[1] for match in matches if match), key=lambda fold: (len(fold), fold))
    finished = [fold for fold in found if (request.path / f"fold_{fold}" / checkpoint).is_file()]
    if not finished:
        raise ModelInvalidError(
            f"{request.path}: no fold has a {checkpoint}; finish the training, or name another checkpoint with --model"
        )
    chosen = [fold for fold in finished if fold != "all"] or finished
    for fold in found:
        if fold not in finished:
            remedy = "finish its training, move it away, or name another checkpoint with --model"
            request.decisions.add(f"fold_{fold} has no {checkpoint} and is left out; {remedy}", is_guess=True)
        elif fold not in chosen:
            request.decisions.add(f"fold_{fold} is left out, as in nnUNetv2_predict")
    return tuple(chosen)


def _find_postprocessing(request: ImportRequest, folds: tuple[str, ...]) -> Path | None:
    """Return the file that `nnUNetv2_find_best_configuration` wrote for these folds, or a copy in the folder itself."""
    for folder in (request.path, request.path / f"crossval_results_folds_{'_'.join(folds)}"):
        if (folder / _POSTPROCESSING).is_file():
            return folder / _POSTPROCESSING
    for other in sorted(request.path.glob(f"crossval_results_folds_*/{_POSTPROCESSING}")):
        message = f"{other} is for other folds and is not applied; to apply it, copy it into {request.path}"
        request.decisions.add(message, is_guess=True)
    return None


def _report_decisions(request: ImportRequest, model: NnUNetModel, exported: ExportedFolds) -> None:
    size = " x ".join(map(str, exported.patch_size))
    mirrorings = 2 ** len(exported.mirror_axes)
    request.decisions.add_detail(
        f"configuration {model.configuration}: patches of {size}, each in {mirrorings} mirrorings"
    )
    request.decisions.add(_describe_files(model))
    if model.largest_components:
        request.decisions.add(
            f"{model.postprocessing} is applied, as by nnUNetv2_apply_postprocessing; for the masks of "
            "nnUNetv2_predict alone, set the option `postprocessing: false`"
        )


def _has_color_images(model: NnUNetModel) -> bool:
    """Return whether the channels are probably in one file. nnU-Net does not record that."""
    return can_be_color_image(model.file_ending, len(model.channel_names))


def _describe_files(model: NnUNetModel) -> str:
    file_format = FORMATS[model.file_ending].name
    if _has_color_images(model):
        return (
            f"a request has one {file_format} file with the channels {', '.join(model.channel_names)}; if each is a "
            "file of its own, remove the option `channelsInOneFile`"
        )
    names = name_image_inputs(len(model.channel_names))
    channels = (f"{name} ({channel})" for name, channel in zip(names, model.channel_names, strict=True))
    return f"a request has one {file_format} file for each channel: {', '.join(channels)}"


def _declare_transforms(
    request: ImportRequest, model: NnUNetModel, exported: ExportedFolds, scan_memory_mib: int
) -> list[object]:
    scans = {
        "type": "NnUNet",
        "options": _declare_scan_options(model, scan_memory_mib),
        "files": {PLANS: request.pin_file(request.export_folder / MODEL_FILE)},
        "allowPickle": True,  # lets `verify` load the checkpoints
    }
    windows: dict[str, object] = {"convention": "nnUNet", "overlap": 0.5, "channels": "First"}
    if len(exported.patch_size) == 2:
        windows["slices"] = True
    transforms: list[object] = [scans, {"type": "SlidingWindows", "options": windows | _UNLIMITED_WINDOWS}]
    if exported.mirror_axes:
        transforms.append({"type": "Flips", "options": {"axes": list(exported.mirror_axes), "channels": "First"}})
    return transforms


def _declare_scan_options(model: NnUNetModel, scan_memory_mib: int) -> dict[str, object]:
    # Only the memory limits a scan, so that one option admits larger ones.
    options: dict[str, object] = {"totalScanMemoryMib": scan_memory_mib, "maxVoxels": MAX_VOXELS}
    if _has_color_images(model):
        options["channelsInOneFile"] = True
    if model.file_ending != ".nii.gz":
        options["fileEnding"] = model.file_ending
    return options


def _declare_member(request: ImportRequest, fold: str) -> dict[str, object]:
    name = name_member(fold)
    model = request.pin_file(request.export_folder / f"{name}.onnx") | {"format": "ONNX"}
    # One patch fills a device, and larger batches would keep a scan from spreading over many.
    return {"name": name, "model": model, "batchSizes": [1]}


def declare_serving(patch_shape: list[int], logits_shape: list[int], folds: int) -> dict[str, object]:
    """Return limits that suit scans, which are large and can take hours on a CPU."""
    serving: dict[str, object] = {
        "timeoutMs": MAX_TIMEOUT_MS,
        "memberTimeoutMs": MAX_DURATION_MS // 6,
        "startupTimeoutMs": MAX_DURATION_MS,  # autotuning predicts several patches with each engine
        "drainMs": MAX_DURATION_MS,  # a rollout or a node drain lets running scans finish
    }
    row_bytes = 4 * (math.prod(patch_shape) + (folds + 1) * math.prod(logits_shape))
    if _MAX_QUEUE_ROWS * row_bytes > MAX_ARENA_BYTES:
        serving["queueRows"] = max(_MIN_QUEUE_ROWS, min(_MAX_QUEUE_ROWS, _ARENA_BYTES // row_bytes))
    return serving


IMPORTER = Importer(
    "an nnU-Net result folder",
    _is_nnunet_folder,
    _convert,
    needs_pickle=True,
    module="nnunetv2",
    extra="nnunet",
    options=("--model",),
)


def _choose_scan_memory(model: NnUNetModel, network: NetworkSize, decisions: Decisions) -> int:
    """Return `totalScanMemoryMib`. It admits at least a median scan, with any spacing and all outputs."""
    voxels = _count_median_voxels(model)
    file_bytes = 2 * network.channels * voxels  # 16-bit voxels without compression
    scan = ScanSize(voxels, _count_resampled_voxels(model), file_bytes, has_resampled_slices=True)
    median_mib = math.ceil(estimate_scan_bytes(scan, network, needs_probabilities=True) / MIB)
    total_mib = max(_MIN_SCAN_MIB, median_mib, min(_SIZE_MARGIN * median_mib, _AMPLE_SCAN_MIB))
    decisions.add_detail(
        f"the scans in progress share {total_mib:,} MiB, and one with the median {voxels:,} voxels needs up to "
        f"{median_mib:,} MiB; for larger scans, or for more at a time, raise `totalScanMemoryMib`"
    )
    return total_mib


def _choose_body_mib(model: NnUNetModel) -> int:
    """Return `serving.maxBodyMib`. It admits one and a half median scans of 16-bit voxels, without compression."""
    body_mib = 3 * len(model.channel_names) * _count_median_voxels(model) // MIB
    return min(max(_MIN_BODY_MIB, body_mib), _MAX_BODY_MIB)


def _describe_pod_memory(network: NetworkSize, folds: int, scan_memory_mib: int, serving: Mapping[str, object]) -> str:
    """Describe what `manifests.resources.compute_resources` will request, as far as it is known without profiles."""
    settings = Serving.model_validate(serving)
    row_bytes = 4 * network.patch_voxels * (network.channels + (folds + 1) * network.heads)
    arena_bytes = settings.queue_rows * row_bytes if settings.queue_rows else MAX_ARENA_BYTES
    parts = {
        "scans": scan_memory_mib * MIB,
        "request bodies": compute_body_bytes(settings.max_body_mib, has_transforms=True),
        "shared memory": arena_bytes,
        "the GPU's process": GPU_CELL_BYTES + IN_FLIGHT * row_bytes,
        "the other processes": PROCESSES_BYTES + TORCH_BYTES + _WORKERS_BYTES,
    }
    listed = ", ".join(f"{size / _GIB:.1f} for {name}" for name, size in parts.items())
    return (
        f"with one GPU, a pod requests about {sum(parts.values()) / _GIB:.1f} GiB of memory in total: {listed}; on "
        "CPUs, the profiled memory of each fold replaces that of the GPU's process"
    )


def _count_median_voxels(model: NnUNetModel) -> int:
    return int(math.prod(model.plans["original_median_shape_after_transp"]))


def _count_resampled_voxels(model: NnUNetModel) -> int:
    """Return the voxels of a median scan at the model's spacing. A 2-D model keeps its slices."""
    original = model.plans["original_median_shape_after_transp"]
    resampled = model.resolve_configuration().get("median_image_size_in_voxels", original)
    return int(math.prod([*original[: -len(resampled)], *resampled]))
