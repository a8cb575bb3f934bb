"""Trains five scikit-learn classifiers of handwritten digits, and exports them to ONNX.

Each member trains on its own bootstrap sample (Breiman 1996), so that the members make different errors.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import onnx
from digits import TRAINING, save_held_out, split_digits
from skl2onnx import to_onnx
from skl2onnx.common.data_types import FloatTensorType
from skl2onnx.helpers.onnx_helper import select_model_inputs_outputs
from sklearn.base import BaseEstimator
from sklearn.decomposition import PCA
from sklearn.discriminant_analysis import QuadraticDiscriminantAnalysis
from sklearn.ensemble import ExtraTreesClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import MaxAbsScaler
from threadpoolctl import threadpool_limits

HERE = Path(__file__).parent
PIXELS = 64
OPSETS = {"": 17, "ai.onnx.ml": 3}
"""Old enough for every ONNX Runtime that the project accepts."""


def create_members(seed: int) -> dict[str, BaseEstimator]:
    """Return the untrained members by name."""
    shallow = MLPClassifier((48,), activation="tanh", solver="lbfgs", alpha=0.1, tol=1e-3, random_state=seed)
    deep = MLPClassifier((96, 48), solver="lbfgs", alpha=0.1, tol=1e-3, random_state=seed)
    return {
        "linear": make_pipeline(MaxAbsScaler(), LogisticRegression(C=10, max_iter=500)),
        "qda": make_pipeline(PCA(20), QuadraticDiscriminantAnalysis(reg_param=0.1)),
        "forest": ExtraTreesClassifier(50, random_state=seed),
        "mlp": make_pipeline(MaxAbsScaler(), shallow),
        "deep-mlp": make_pipeline(MaxAbsScaler(), deep),
    }


def export_member(member: BaseEstimator, path: Path) -> None:
    """Write a graph with the input `image` (rows, 64) and the output `probabilities` (rows, 10)."""
    inputs = [("image", FloatTensorType([None, PIXELS]))]
    model = to_onnx(member, name=path.stem, initial_types=inputs, target_opset=OPSETS, options={"zipmap": False})
    onnx.save(select_model_inputs_outputs(model, "probabilities"), path)


def train_members(folder: Path, seed: int) -> None:
    """Train every member, and write the models and the held-out images into a folder."""
    training, validation, held_out = split_digits(seed)
    sampler = np.random.default_rng(seed)
    for name, member in create_members(seed).items():
        sample = training.pick(sampler.choice(TRAINING, TRAINING))
        member.fit(sample.pixels, sample.digits)
        path = folder / f"{name}.onnx"
        export_member(member, path)
        print(f"{path.name:<14} {member.score(validation.pixels, validation.digits):6.1%} validation accuracy")
    save_held_out(held_out, folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--out", type=Path, default=HERE / "build", help="output folder (default: examples/digits/build)"
    )
    parser.add_argument("--seed", type=int, default=0, help="seed of the split, samples and weights (default 0)")
    arguments = parser.parse_args()
    arguments.out.mkdir(parents=True, exist_ok=True)
    with threadpool_limits(1):  # models this small are slower on several threads
        train_members(arguments.out, arguments.seed)


if __name__ == "__main__":
    main()
