"""Imports a result folder of nnU-Net v2: each fold becomes a member, and transforms do what its predictor does."""

from __future__ import annotations

import math
import re
from pathlib import Path

from ensemble_operator.authoring.importers.base import ImportedEnsemble, Importer, ImportRequest
from ensemble_operator.messages import format_names, note_if_no_tty
from ensemble_operator.runtime_client import run_runtime_command
from ensemble_runtime.config.serving import MAX_DURATION_MS, MAX_TIMEOUT_MS
from ensemble_runtime.config.sizes import MAX_ARENA_BYTES
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.nnunet.options import DEFAULT_MAX_VOXELS, MAX_VOXELS, PLANS
from ensemble_runtime.integrations.nnunet.schema import (
    EXPORT_FOLDS,
    LOGITS,
    MODEL_FILE,
    PATCH,
    ExportedFolds,
    FoldExportRequest,
    NnUNetModel,
    name_image_inputs,
    name_member,
    read_model,
)

_FOLD = re.compile(r"fold_(0|[1-9]\d*|all)")
_CHECKPOINT = "checkpoint_final.pth"
_POSTPROCESSING = "postprocessing.pkl"
_MAX_BODY_MIB = 1024
_UNLIMITED_WINDOWS = {"maxWindows": 2**20, "maxOutputElements": 2**36}
"""`maxVoxels` has already limited the scan."""
_SIZE_MARGIN = 3
_BYTES_PER_VOXEL = 16
_BYTES_PER_CHANNEL = 16
"""For each channel of the scan or of the logits, with the copies for resampling and for probabilities."""
_MIN_QUEUE_ROWS = 4
"""A scan gets three of them: one that is predicted, one that is copied from the device, and one that is merged."""
_MAX_QUEUE_ROWS = 8
"""Each row is work for every fold, so this many keep 16 GPUs busy with five folds."""
_ARENA_BYTES = 2 * 2**30


def _is_result_folder(path: Path) -> bool:
    has_plans = (path / "plans.json").is_file() or (path / "plans.pkl").is_file()
    return has_plans and any(path.glob("fold_*/"))


def _convert(request: ImportRequest) -> ImportedEnsemble:
    folder = request.path
    if not (folder / "plans.json").is_file():
        raise ModelInvalidError(f"{folder}: nnU-Net v1 is not supported; train the model with nnunetv2")
    folds = _choose_folds(request)
    export = FoldExportRequest(
        folder=folder,
        folds=folds,
        checkpoint=_CHECKPOINT,
        postprocessing=_find_postprocessing(request, folds),
        destination=request.export_folder,
    )
    note_if_no_tty(f"exporting the folds {format_names(folds)} to ONNX")
    (exported,) = run_runtime_command(EXPORT_FOLDS, export)
    model = read_model(request.export_folder / MODEL_FILE)
    _report_decisions(request, model, exported)

    patch_shape = [len(model.channel_names), *exported.patch_size]
    logits_shape = [exported.heads, *exported.patch_size]
    return ImportedEnsemble(
        {
            "transforms": _declare_transforms(request, model, exported),
            "inputs": [{"name": PATCH, "datatype": "FP32", "shape": patch_shape}],
            # nnU-Net averages and blends raw logits, and takes the softmax only at the end.
            "outputs": [{"name": LOGITS, "datatype": "FP32", "shape": logits_shape, "kind": "Regression"}],
            "members": [_declare_member(request, fold) for fold in folds],
            "combination": {"rule": "Mean"},
            "serving": declare_serving(patch_shape, logits_shape, len(folds)),
            # A new pod may wait for the device of one that drains, and then needs its startup time.
            "rollout": {"progressTimeoutSeconds": 2 * MAX_DURATION_MS // 1000},
        }
    )


def _choose_folds(request: ImportRequest) -> tuple[str, ...]:
    """Return the finished folds of the cross-validation, or else `all`, and report the others."""
    matches = (_FOLD.fullmatch(path.name) for path in request.path.glob("fold_*/"))
    found = sorted((match[1] for match in matches if match), key=lambda fold: (len(fold), fold))
    finished = [fold for fold in found if (request.path / f"fold_{fold}" / _CHECKPOINT).is_file()]
    if not finished:
        raise ModelInvalidError(
            f"{request.path}: no fold has a {_CHECKPOINT}; finish the training, or copy a checkpoint to that name"
        )
    chosen = [fold for fold in finished if fold != "all"] or finished
    for fold in found:
        if fold not in finished:
            message = f"fold_{fold} has no {_CHECKPOINT} and is left out; finish its training, or move it away"
            request.decisions.add(message, is_guess=True)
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
    request.decisions.add(f"configuration {model.configuration}: patches of {size}, each in {mirrorings} mirrorings")
    names = name_image_inputs(len(model.channel_names))
    channels = (f"{name} ({channel})" for name, channel in zip(names, model.channel_names, strict=True))
    request.decisions.add(f"a request has one NIfTI file for each channel: {', '.join(channels)}")
    if model.largest_components:
        request.decisions.add(
            f"{model.postprocessing} is applied, as by nnUNetv2_apply_postprocessing; for the masks of "
            "nnUNetv2_predict alone, set the option `postprocessing: false`"
        )


def _declare_transforms(request: ImportRequest, model: NnUNetModel, exported: ExportedFolds) -> list[object]:
    scans = {
        "type": "NnUNet",
        "options": _declare_scan_options(request, model, exported),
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


def _declare_scan_options(request: ImportRequest, model: NnUNetModel, exported: ExportedFolds) -> dict[str, object]:
    """Return a limit that admits the scans of the training set with a margin, and the memory for such a scan."""
    median_voxels = math.prod(model.plans["original_median_shape_after_transp"])
    max_voxels = min(max(DEFAULT_MAX_VOXELS, math.ceil(_SIZE_MARGIN * median_voxels)), MAX_VOXELS)
    voxel_bytes = _BYTES_PER_VOXEL + _BYTES_PER_CHANNEL * (len(model.channel_names) + exported.heads)
    memory_mib = max_voxels * voxel_bytes // 2**20
    request.decisions.add(
        f"a scan may have {max_voxels:,} voxels, for which a pod requests {memory_mib:,} MiB for each transform "
        "worker; for smaller scans, lower `maxVoxels` and `scanMemoryMib` by the same factor"
    )
    options: dict[str, object] = {"maxVoxels": max_voxels, "scanMemoryMib": memory_mib}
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
        "maxBodyMib": _MAX_BODY_MIB,
    }
    row_bytes = 4 * (math.prod(patch_shape) + (folds + 1) * math.prod(logits_shape))
    if _MAX_QUEUE_ROWS * row_bytes > MAX_ARENA_BYTES:
        serving["queueRows"] = max(_MIN_QUEUE_ROWS, min(_MAX_QUEUE_ROWS, _ARENA_BYTES // row_bytes))
    return serving


IMPORTER = Importer(
    "an nnU-Net result folder",
    _is_result_folder,
    _convert,
    needs_pickle=True,
    module="nnunetv2",
    extra="nnunet",
)
