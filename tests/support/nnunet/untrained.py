"""Writes result folders with random weights, for sizes and formats that no test could train.

`write_result_folder` needs nnU-Net. Outside its environment, call `create_result_folder`, which runs this file there.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Untrained:
    """A model. Sizes and spacings are in array order, and a patch with two sides makes it a 2-D model."""

    patch: Sequence[int] = (16, 16, 16)
    spacing: Sequence[float] = (1.0, 1.0, 1.0)
    median_size: Sequence[int] = (16, 16, 16)
    channels: int = 1
    classes: int = 3
    features: Sequence[int] = (4, 4)
    folds: int = 1
    is_mirrored: bool = False
    file_ending: str = ".nii.gz"
    reader: str = "SimpleITKIO"
    checkpoint: str = "checkpoint_final.pth"

    @property
    def configuration(self) -> str:
        return "2d" if len(self.patch) == 2 else "3d_fullres"


def create_result_folder(model: Untrained, results: Path) -> Path:
    """Write a result folder below `results`, which can be `nnUNet_results`, and return it."""
    from support.nnunet.folders import provide_nnunet

    subprocess.run([provide_nnunet() / "python", "-P", __file__, json.dumps(asdict(model)), results], check=True)
    return _name_folder(model, results)


def _name_folder(model: Untrained, results: Path) -> Path:
    return results / "Dataset502_Untrained" / f"nnUNetTrainer__nnUNetPlans__{model.configuration}"


def describe_dataset(model: Untrained) -> dict[str, Any]:
    """Return the content of dataset.json."""
    return {
        "channel_names": {str(index): f"channel{index}" for index in range(model.channels)},
        "labels": {"background": 0} | {f"organ{label}": label for label in range(1, model.classes)},
        "file_ending": model.file_ending,
    }


def describe_plans(model: Untrained) -> dict[str, Any]:
    """Return the content of plans.json, with nnU-Net's default resamplers."""
    configuration = {
        "preprocessor_name": "DefaultPreprocessor",
        "patch_size": model.patch,
        "spacing": list(model.spacing[-len(model.patch) :]),
        "normalization_schemes": ["ZScoreNormalization"] * model.channels,
        "use_mask_for_norm": [False] * model.channels,
        "architecture": _describe_architecture(model),
    }
    for kind, order in {"data": 3, "seg": 1, "probabilities": 1}.items():
        configuration[f"resampling_fn_{kind}"] = "resample_data_or_seg_to_shape"
        arguments = {"is_seg": kind == "seg", "order": order, "order_z": 0, "force_separate_z": None}
        configuration[f"resampling_fn_{kind}_kwargs"] = arguments
    return {
        "dataset_name": "Dataset502_Untrained",
        "plans_name": "nnUNetPlans",
        "original_median_shape_after_transp": model.median_size,
        "image_reader_writer": model.reader,
        "transpose_forward": [0, 1, 2],
        "transpose_backward": [0, 1, 2],
        "configurations": {model.configuration: configuration},
        "foreground_intensity_properties_per_channel": {str(index): {} for index in range(model.channels)},
    }


def _describe_architecture(model: Untrained) -> dict[str, Any]:
    rank = len(model.patch)
    stages = len(model.features)
    layers = {
        "conv_op": f"torch.nn.Conv{rank}d",
        "norm_op": f"torch.nn.InstanceNorm{rank}d",
        "nonlin": "torch.nn.LeakyReLU",
    }
    arguments = {
        "n_stages": stages,
        "features_per_stage": model.features,
        "kernel_sizes": [[3] * rank] * stages,
        "strides": [[1] * rank] + [[2] * rank] * (stages - 1),
        "n_conv_per_stage": [2] * stages,
        "n_conv_per_stage_decoder": [2] * (stages - 1),
        "conv_bias": True,
        "norm_op_kwargs": {"eps": 1e-5, "affine": True},
        "nonlin_kwargs": {"inplace": True},
    }
    return {
        "network_class_name": "dynamic_network_architectures.architectures.unet.PlainConvUNet",
        "arch_kwargs": arguments | layers,
        "_kw_requires_import": list(layers),
    }


def write_result_folder(model: Untrained, results: Path) -> Path:
    """See `create_result_folder`."""
    import torch
    from nnunetv2.utilities.get_network_from_plans import get_network_from_plans

    folder = _name_folder(model, results)
    folder.mkdir(parents=True)
    (folder / "plans.json").write_text(json.dumps(describe_plans(model)))
    (folder / "dataset.json").write_text(json.dumps(describe_dataset(model)))
    for fold in range(model.folds):
        torch.manual_seed(fold)
        architecture = _describe_architecture(model).values()
        network = get_network_from_plans(*architecture, model.channels, model.classes, deep_supervision=False)
        checkpoint = {
            "network_weights": network.state_dict(),
            "trainer_name": "nnUNetTrainer",
            "init_args": {"configuration": model.configuration},
            "inference_allowed_mirroring_axes": tuple(range(len(model.patch))) if model.is_mirrored else None,
        }
        (folder / f"fold_{fold}").mkdir()
        torch.save(checkpoint, folder / f"fold_{fold}" / model.checkpoint)
    return folder


if __name__ == "__main__":
    write_result_folder(Untrained(**json.loads(sys.argv[1])), Path(sys.argv[2]))
