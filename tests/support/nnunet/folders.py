"""Provides nnU-Net's environment and the trained folders, and keeps them in `~/.cache/ensembles`."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from support.environments import CACHE, provide_environment

NNUNET = "nnunetv2==2.8.1"
TRAINING_SCRIPT = Path(__file__).parents[3] / "examples" / "nnunet" / "train.py"
ONE_THREAD = {"nnUNet_def_n_proc": "1"}
"""On a busy machine, the threads of nnU-Net's predictor spend minutes waiting for each other."""


@dataclass(frozen=True)
class Trained:
    """A result folder, and unseen cases of the data set that it was trained on."""

    folder: Path
    images: Path
    labels: Path
    expected: Path
    """The masks of `nnUNetv2_predict` for `images`, after the saved postprocessing; see `predict_with_nnunet`."""


@cache
def provide_nnunet() -> Path:
    """Return the `bin` folder of an environment with nnU-Net and this checkout."""
    return provide_environment(NNUNET)


def provide_trained(variant: str) -> Trained:
    """Return the folder of one of the training script's variants. The first call trains it."""
    digest = hashlib.sha256(NNUNET.encode() + TRAINING_SCRIPT.read_bytes()).hexdigest()[:10]
    root = CACHE.parent / "nnunet" / digest / variant
    root.parent.mkdir(parents=True, exist_ok=True)
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (root / "complete").exists():
            shutil.rmtree(root, ignore_errors=True)
            command = [provide_nnunet() / "python", TRAINING_SCRIPT, root, "--variant", variant]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
            (root / "complete").touch()
    (folder,) = root.glob("results/*/*")
    return Trained(folder, root / "imagesTs", root / "labelsTs", root / "expected")


def provide_two_folds() -> Trained:
    """Return the first two folds of the variant `plain`, with nnU-Net's masks. All five take too long for CI."""
    plain = provide_trained("plain")
    root = plain.images.with_name("two-folds")
    folder = root / plain.folder.parent.name / plain.folder.name
    trained = Trained(folder, plain.images, plain.labels, root / "expected")
    with root.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not trained.expected.exists():
            shutil.copytree(plain.folder, folder, ignore=shutil.ignore_patterns("fold_[2-9]"), dirs_exist_ok=True)
            predict_with_nnunet(trained)
    return trained


def predict_with_nnunet(trained: Trained) -> Path:
    """Return a folder with the masks and probabilities that nnU-Net's own commands write for the unseen cases."""
    if trained.expected.exists():
        return trained.expected
    unfinished = trained.expected.with_suffix(".unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    trainer, plans, configuration = trained.folder.name.split("__")
    folds = sorted(path.name.removeprefix("fold_") for path in trained.folder.glob("fold_*"))
    environment = os.environ | ONE_THREAD | {"nnUNet_results": str(trained.folder.parents[1])}

    command = [provide_nnunet() / "nnUNetv2_predict", "-i", trained.images, "-o", unfinished, "-device", "cpu"]
    command += ["-d", trained.folder.parent.name, "-tr", trainer, "-p", plans, "-c", configuration, "-f", *folds]
    command += ["-npp", "0", "-nps", "0", "--save_probabilities", "--disable_progress_bar"]
    subprocess.run(command, check=True, env=environment, stdout=subprocess.DEVNULL)

    for postprocessing in trained.folder.glob("crossval_results_folds_*/postprocessing.pkl"):
        shutil.copytree(unfinished, unfinished.with_name("before-postprocessing"), dirs_exist_ok=True)
        command = [provide_nnunet() / "nnUNetv2_apply_postprocessing", "-i", unfinished, "-o", unfinished]
        command += ["-pp_pkl_file", postprocessing, "-np", "1"]
        subprocess.run(command, check=True, env=environment, stdout=subprocess.DEVNULL)
    return unfinished.rename(trained.expected)
