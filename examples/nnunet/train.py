"""Lets nnU-Net plan and briefly train an ensemble on synthetic volumes: balls with a brighter core, in noise.

The volumes show no anatomy, and the networks are of no use beyond trying out the server.

    python train.py FOLDER

FOLDER then has the result folder under results/, and unseen cases in imagesTs/ and labelsTs/.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
from dataclasses import dataclass
from multiprocessing.pool import ThreadPool
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import SimpleITK

DATASET = "Dataset501_Balls"
TRAINING_CASES = 10
TEST_CASES = 3
LABELS = {"background": 0, "shell": 1, "core": 2}
REGIONS = {"background": 0, "ball": [1, 2], "core": 2}


@dataclass(frozen=True)
class Variant:
    """A data set and how it is trained. Sizes and spacings are in array order: slices, rows, columns."""

    configuration: str = "3d_fullres"
    folds: int = 2
    size: tuple[int, int, int] = (16, 16, 16)
    spacing: tuple[float, float, float] = (1.0, 1.0, 1.0)
    channels: tuple[str, ...] = ("CT",)
    has_regions: bool = False
    is_residual: bool = False
    has_postprocessing: bool = False
    reader: str | None = None
    features: int = 8
    """Feature maps of the first stage. nnU-Net's default is 32."""
    first_steps: int = 80
    """Training steps of the first fold."""
    further_steps: int = 15
    """Training steps of each other fold. They start from the first fold's weights, to save time."""


VARIANTS = {
    "plain": Variant(folds=5),
    "2d": Variant(configuration="2d"),
    "regions": Variant(size=(16, 16, 8), spacing=(1.0, 1.0, 3.5), channels=("T2", "ADC"), has_regions=True),
    "residual": Variant(is_residual=True, has_postprocessing=True, reader="NibabelIOWithReorient"),
    "default-network": Variant(folds=5, size=(32, 32, 32), features=32, first_steps=40, further_steps=4),
}


def draw_labels(random: np.random.Generator, size, spacing, balls: int) -> np.ndarray:
    """Return a volume with balls of label 1, each with a core of label 2."""
    labels = np.zeros(size, np.uint8)
    extent = np.multiply(size, spacing)
    axes = np.ogrid[tuple(slice(length) for length in size)]
    for _ in range(balls):
        radius = random.uniform(0.22, 0.3) * min(extent.min(), 32)
        centre = random.uniform(radius, extent - radius)
        squared = sum((axis * step - middle) ** 2 for axis, step, middle in zip(axes, spacing, centre, strict=True))
        labels[(squared < radius**2) & (labels == 0)] = 1
        labels[squared < (0.6 * radius) ** 2] = 2
    return labels


def draw_image(random: np.random.Generator, labels: np.ndarray, channel: int = 0) -> np.ndarray:
    """Return noisy intensities for the labels."""
    levels = np.array([100, 300, 500] if channel == 0 else [500, 300, 200], np.int16)
    return levels[labels] + random.integers(-60, 60, labels.shape, np.int16)


def write_volume(path: Path, voxels: np.ndarray, spacing, *, is_rotated: bool = False) -> None:
    image = SimpleITK.GetImageFromArray(voxels)
    image.SetSpacing([float(step) for step in reversed(spacing)])
    if is_rotated:
        image.SetOrigin((12.5, -30.0, 7.25))
        image.SetDirection((0, 1, 0, -1, 0, 0, 0, 0, 1))
    path.parent.mkdir(parents=True, exist_ok=True)
    SimpleITK.WriteImage(image, path)


def write_training_cases(folder: Path, variant: Variant) -> None:
    random = np.random.default_rng(0)
    for case in range(TRAINING_CASES):
        # Most patches of a real scan are plain background, so some training cases are too.
        is_empty = case % 3 == 2
        labels = draw_labels(random, variant.size, variant.spacing, balls=0 if is_empty else 1)
        write_volume(folder / "labelsTr" / f"ball_{case}.nii.gz", labels, variant.spacing)
        for channel in range(len(variant.channels)):
            image = draw_image(random, labels, channel)
            write_volume(folder / "imagesTr" / f"ball_{case}_{channel:04}.nii.gz", image, variant.spacing)

    dataset = {
        "channel_names": {str(index): name for index, name in enumerate(variant.channels)},
        "labels": REGIONS if variant.has_regions else LABELS,
        "numTraining": TRAINING_CASES,
        "file_ending": ".nii.gz",
    }
    if variant.has_regions:
        dataset["regions_class_order"] = [1, 2]
    if variant.reader:
        dataset["overwrite_image_reader_writer"] = variant.reader
    (folder / "dataset.json").write_text(json.dumps(dataset))


def write_test_cases(folder: Path, variant: Variant) -> None:
    """Write cases that must be cropped, resampled, padded and tiled, in two orientations."""
    random = np.random.default_rng(1)
    scales = [(1.9, 1.3, 1.0), (1.2, 0.8, 2.2), (1.0, 2.4, 1.4)]
    zooms = [(1.0, 1.0, 1.0), (0.8, 0.9, 0.75), (1.1, 0.7, 0.9)]
    for case in range(TEST_CASES):
        size = [round(length * scale) for length, scale in zip(variant.size, scales[case], strict=True)]
        spacing = np.multiply(variant.spacing, zooms[case])
        labels = draw_labels(random, size, spacing, balls=2)
        border = ((2, 1), (0, 3), (1, 1))
        is_rotated = case > 0
        path = folder / "labelsTs" / f"scan_{case}.nii.gz"
        write_volume(path, np.pad(labels, border), spacing, is_rotated=is_rotated)
        for channel in range(len(variant.channels)):
            image = np.pad(draw_image(random, labels, channel), border)
            path = folder / "imagesTs" / f"scan_{case}_{channel:04}.nii.gz"
            write_volume(path, image, spacing, is_rotated=is_rotated)


def plan_and_preprocess(variant: Variant) -> dict:
    from nnunetv2.experiment_planning.dataset_fingerprint.fingerprint_extractor import DatasetFingerprintExtractor
    from nnunetv2.experiment_planning.experiment_planners.default_experiment_planner import ExperimentPlanner
    from nnunetv2.experiment_planning.experiment_planners.residual_unets import residual_encoder_unet_planners
    from nnunetv2.preprocessing.preprocessors.default_preprocessor import DefaultPreprocessor

    extractor = DatasetFingerprintExtractor(DATASET, num_processes=1)
    extractor.num_foreground_voxels_for_intensitystats = 100_000
    extractor.run()

    planner_class = residual_encoder_unet_planners.nnUNetPlannerResEncM if variant.is_residual else ExperimentPlanner
    planner = planner_class(DATASET)
    planner.UNet_base_num_features = variant.features
    plans = planner.plan_experiment()

    DefaultPreprocessor(verbose=False).run(DATASET, variant.configuration, plans["plans_name"], num_processes=1)
    return json.loads((Path(os.environ["nnUNet_preprocessed"]) / DATASET / f"{plans['plans_name']}.json").read_text())  # noqa: SIM112


def train_folds(variant: Variant, plans: dict, dataset: dict) -> Path:
    """Train each fold for a few steps, and return the result folder."""
    import torch
    from nnunetv2.training.nnUNetTrainer.nnUNetTrainer import nnUNetTrainer

    first_weights = None
    for fold in range(variant.folds):
        torch.manual_seed(fold)
        np.random.seed(fold)
        fresh_plans = plans | {"continue_training": False}
        trainer = nnUNetTrainer(fresh_plans, variant.configuration, fold, dataset, torch.device("cpu"))
        trainer.on_train_start()
        if first_weights is not None:
            trainer.network.load_state_dict(first_weights)

        # nnU-Net's SGD is tuned for 250,000 steps.
        rate = 1e-2 if first_weights is None else 1e-3
        trainer.optimizer = torch.optim.Adam(trainer.network.parameters(), rate)
        for _ in range(variant.first_steps if first_weights is None else variant.further_steps):
            trainer.train_step(next(trainer.dataloader_train))
        trainer.optimizer.state.clear()
        trainer.on_train_end()
        first_weights = first_weights or trainer.network.state_dict()
    return Path(trainer.output_folder_base)


def save_postprocessing(result: Path, labels: Path, variant: Variant) -> None:
    """Let nnU-Net choose postprocessing, from cross-validation masks that have a stray voxel."""
    from nnunetv2.postprocessing.remove_connected_components import determine_postprocessing

    masks = result / ("crossval_results_folds_" + "_".join(map(str, range(variant.folds))))
    for path in labels.iterdir():
        voxels = SimpleITK.GetArrayFromImage(SimpleITK.ReadImage(path))
        voxels[0, 0, 0] = 1
        write_volume(masks / path.name, voxels, variant.spacing)
    determine_postprocessing(str(masks), str(labels), str(result / "plans.json"), str(result / "dataset.json"), 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--variant", choices=VARIANTS, default="plain")
    options = parser.parse_args()
    variant = VARIANTS[options.variant]

    for name in ("raw", "preprocessed", "results"):
        os.environ[f"nnUNet_{name}"] = str(options.folder.resolve() / name)
    os.environ.update(nnUNet_n_proc_DA="1", nnUNet_def_n_proc="1", OMP_NUM_THREADS="1")
    raw = options.folder / "raw" / DATASET
    write_training_cases(raw, variant)
    write_test_cases(options.folder, variant)

    # Each of nnU-Net's worker processes would take longer to import torch than to process these volumes.
    threads = SimpleNamespace(Pool=ThreadPool)
    import nnunetv2.training.nnUNetTrainer.nnUNetTrainer  # noqa: F401

    with mock.patch.object(multiprocessing, "get_context", return_value=threads):
        plans = plan_and_preprocess(variant)
        os.environ.update(nnUNet_n_proc_DA="0")
        result = train_folds(variant, plans, json.loads((raw / "dataset.json").read_text()))
        if variant.has_postprocessing:
            save_postprocessing(result, raw / "labelsTr", variant)
    print(result)


if __name__ == "__main__":
    main()
