"""The reference for served nnU-Net models: the masks of `nnUNetPredictor`, and nnU-Net's Dice scores."""

from __future__ import annotations

import math
import pickle
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from nnunetv2.evaluation.evaluate_predictions import compute_metrics
from nnunetv2.inference.predict_from_raw_data import nnUNetPredictor
from nnunetv2.postprocessing.remove_connected_components import load_postprocess_save
from nnunetv2.utilities.plans_handling.plans_handler import PlansManager

from ensemble_runtime.checks.tolerances import AFFINE_MILLIMETRES
from ensemble_runtime.errors import DataError, ModelInvalidError, ModelUnavailableError
from ensemble_runtime.integrations.nnunet.masks import decode_mask_file
from ensemble_runtime.integrations.nnunet.nifti import format_size
from ensemble_runtime.integrations.nnunet.schema import NnUNetModel, read_model
from ensemble_runtime.models.backends.checks import summarize_error
from ensemblectl.integrations.nnunet.commands import (
    MaskComparison,
    MaskComparisonRequest,
    ReferenceMask,
    ReferenceRequest,
)


class _Fp32Accumulators(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Allocates in FP32 the arrays of zeros in which nnU-Net adds up its windows. It has no option for that."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if function is torch.zeros and kwargs.get("dtype") is torch.float16:
            kwargs["dtype"] = torch.float32
        return function(*args, **kwargs)


class _Fp32Predictor(nnUNetPredictor):  # type: ignore[misc]
    """Runs nnU-Net's own code, but rounds only the finished logits to FP16."""

    def predict_logits_from_preprocessed_data(self, data: Any) -> Any:
        with _Fp32Accumulators():
            return super().predict_logits_from_preprocessed_data(data).half()


def predict_reference_masks(request: ReferenceRequest) -> Iterator[ReferenceMask]:
    """Write each case's mask from the original result folder, and yield its path. It loads that folder's pickles.

    Raises:
        ModelUnavailableError: The result folder is no longer where it was exported from.
        ModelInvalidError: nnU-Net cannot load it.
    """
    model = read_model(request.model)
    folder = (request.model.parent / model.folder).resolve()
    if not (folder / "plans.json").is_file():
        raise ModelUnavailableError(
            f"{folder}: the result folder is missing; restore it, or correct `folder` in {request.model}"
        )
    predictor = _load_predictor(request, folder, model.checkpoint)
    is_mirrored = request.use_mirroring and bool(predictor.allowed_mirroring_axes)
    reader = predictor.plans_manager.image_reader_writer_class()

    for index, files in enumerate(request.cases):
        stem = str(request.destination / str(index))
        mask = stem + model.file_ending
        predictor.predict_from_files_sequential([list(map(str, files))], [stem])
        if request.use_postprocessing and model.postprocessing is not None:
            functions, arguments = pickle.loads((folder / model.postprocessing).read_bytes())  # noqa: S301
            load_postprocess_save(mask, mask, reader, functions, arguments)
        yield ReferenceMask(mask=Path(mask), is_mirrored=is_mirrored)


def _load_predictor(request: ReferenceRequest, folder: Path, checkpoint: str) -> Any:
    predictor_class = _Fp32Predictor if request.sums_in_fp32 else nnUNetPredictor
    # On a GPU nnU-Net computes in FP16, which is no reference for FP32.
    predictor = predictor_class(
        tile_step_size=request.step_size,
        use_mirroring=request.use_mirroring,
        device=torch.device("cpu"),
        perform_everything_on_device=False,
        allow_tqdm=False,
    )
    try:
        predictor.initialize_from_trained_model_folder(str(folder), request.folds, checkpoint)
    except Exception as error:  # torch and nnU-Net raise arbitrary exceptions
        raise ModelInvalidError(f"{folder}: nnU-Net cannot load it: {summarize_error(error)}") from error
    return predictor


def compare_masks(request: MaskComparisonRequest) -> Iterator[MaskComparison]:
    """Yield the comparison of each pair of masks.

    Raises:
        DataError: A reference is damaged, or has another size than its mask.
    """
    model = read_model(request.model)
    for reference, mask in request.pairs:
        yield _compare_pair(model, reference, mask)


def _compare_pair(model: NnUNetModel, reference: Path, mask: Path) -> MaskComparison:
    try:
        expected, expected_affine = decode_mask_file(reference.read_bytes())
    except (ValueError, OSError) as error:
        raise DataError(f"{reference}: {error}") from error
    found, found_affine = decode_mask_file(mask.read_bytes())
    if expected.shape != found.shape:
        raise DataError(f"{reference}: got {format_size(expected.shape)} voxels, expected {format_size(found.shape)}")

    has_equal_geometry = True
    if expected_affine is not None and found_affine is not None:
        has_equal_geometry = bool(np.allclose(expected_affine, found_affine, rtol=0, atol=AFFINE_MILLIMETRES))
    return MaskComparison(
        voxels=found.size,
        differing_voxels=int(np.count_nonzero(expected != found)),
        has_equal_geometry=has_equal_geometry,
        dice=_compute_dice(model, reference, mask),
    )


def _compute_dice(model: NnUNetModel, reference: Path, mask: Path) -> dict[str, float]:
    plans = PlansManager(model.plans)
    labels = plans.get_label_manager(model.dataset)
    regions = {
        name: tuple(region) if isinstance(region, list) else int(region)
        for name, region in model.dataset["labels"].items()
        if name not in ("background", "ignore")
    }
    reader = plans.image_reader_writer_class()
    metrics = compute_metrics(str(reference), str(mask), reader, list(regions.values()), labels.ignore_label)["metrics"]
    scores = {name: float(metrics[region]["Dice"]) for name, region in regions.items()}
    return {name: score for name, score in scores.items() if not math.isnan(score)}
