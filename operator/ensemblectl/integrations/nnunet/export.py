"""Exports the folds of an nnU-Net result folder to ONNX. It loads pickles, so the caller must have the opt-in."""

from __future__ import annotations

import json
import os
import pickle
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import torch
from nnunetv2.inference.predict_from_raw_data import nnUNetPredictor
from nnunetv2.postprocessing.remove_connected_components import remove_all_but_largest_component_from_segmentation

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.integrations.nnunet.schema import LOGITS, MODEL_FILE, PATCH, NnUNetModel, name_member
from ensemble_runtime.models.backends.checks import summarize_error
from ensemblectl.importing.authoring.onnx_file import OnnxFile
from ensemblectl.importing.authoring.torch_export import TorchExport
from ensemblectl.integrations.nnunet.commands import ExportedFolds, FoldExportRequest


def export_folds(request: FoldExportRequest) -> ExportedFolds:
    """Write an ONNX file for each fold, and the file with the plans.

    Raises:
        ModelInvalidError: nnU-Net cannot load the folder, or it uses a feature that cannot be served.
    """
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        try:
            return _export(request)
        except EnsembleError as error:
            raise type(error)(f"{request.folder}: {error}") from error
        except Exception as error:  # torch and nnU-Net raise arbitrary exceptions
            raise ModelInvalidError(f"{request.folder}: cannot be exported: {summarize_error(error)[:400]}") from error


def _export(request: FoldExportRequest) -> ExportedFolds:
    model = _describe_folder(request)
    model.require_supported()

    os.environ.pop("nnUNet_compile", None)  # a compiled network cannot be traced
    predictor = nnUNetPredictor(device=torch.device("cpu"), perform_everything_on_device=False)
    predictor.initialize_from_trained_model_folder(str(request.folder), request.folds, request.checkpoint)
    patch_size = predictor.configuration_manager.patch_size
    network = predictor.network.eval()
    for fold, weights in zip(request.folds, predictor.list_of_parameters, strict=True):
        network.load_state_dict(weights)
        path = request.destination / f"{name_member(fold)}.onnx"
        _write_network(network, (len(model.channel_names), *patch_size), path)

    (request.destination / MODEL_FILE).write_text(model.model_dump_json(by_alias=True, indent=1))
    return ExportedFolds(
        patch_size=patch_size,
        heads=predictor.label_manager.num_segmentation_heads,
        mirror_axes=predictor.allowed_mirroring_axes or (),
    )


def _describe_folder(request: FoldExportRequest) -> NnUNetModel:
    # The folder may have been renamed, so nnU-Net too takes the configuration from the first checkpoint.
    first = request.folder / f"fold_{request.folds[0]}" / request.checkpoint
    checkpoint = torch.load(first, map_location="cpu", weights_only=False)
    postprocessing = request.postprocessing
    return NnUNetModel(
        plans=json.loads((request.folder / "plans.json").read_bytes()),
        dataset=json.loads((request.folder / "dataset.json").read_bytes()),
        configuration=checkpoint["init_args"]["configuration"],
        largest_components=() if postprocessing is None else _read_postprocessing(postprocessing),
        folder=os.path.relpath(request.folder.resolve(), request.destination.resolve()),
        checkpoint=request.checkpoint,
        postprocessing=None if postprocessing is None else str(postprocessing.relative_to(request.folder)),
    )


def _read_postprocessing(path: Path) -> tuple[tuple[int, ...], ...]:
    """Return the labels of each step, so that serving needs no pickle."""
    functions, arguments = pickle.loads(path.read_bytes())  # noqa: S301  # the user has opted in
    steps = []
    for function, keywords in zip(functions, arguments, strict=True):
        is_known = function is remove_all_but_largest_component_from_segmentation
        if not is_known or set(keywords) != {"labels_or_regions"}:
            raise ModelInvalidError(
                f"postprocessing {function.__name__}({', '.join(keywords)}) is not supported; move {path.name} away, "
                "and apply it to the masks yourself"
            )
        selection = keywords["labels_or_regions"]
        regions = selection if isinstance(selection, list) else [selection]
        steps.append(tuple(sorted({int(label) for region in regions for label in np.ravel(region)})))
    return tuple(steps)


def _write_network(network: Any, shape: tuple[int, ...], path: Path) -> None:
    """Export a network for patches of one shape, and validate it on another patch than the traced one."""
    random = torch.Generator().manual_seed(0)
    traced = torch.randn(1, *shape, generator=random)
    other = torch.randn(1, *shape, generator=random)
    with torch.no_grad():
        expected = network(other).numpy()
        if not np.isfinite(expected).all():
            raise ModelInvalidError(f"{path.stem} returns NaN or infinity; its training has diverged")
    batch_axis = {0: "rows"}
    TorchExport(network, [traced], {PATCH: batch_axis}, [LOGITS], {LOGITS: batch_axis}).trace(path)
    difference = relative_difference([expected], OnnxFile(path).run({PATCH: other.numpy()}))
    if difference > tolerances.FP32.relative:
        raise ModelInvalidError(f"export validation of {path.stem} failed: outputs differ by {difference:.1%}")
