"""The part of explanations.py that runs in shap's environment. It prints its results as JSON.

Usage: explanations_shap.py MANIFEST VALUES.npy FOLD..., where the second file has our values for the first records.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path

import lightgbm
import numpy as np
import pandas as pd
import shap

from ensemble_runtime.server.explanations.background import choose_background_rows
from ensemblectl import Ensemble

REFERENCE_PERMUTATIONS = 60

Predict = Callable[[np.ndarray], np.ndarray]


def explain(predict: Predict, background: np.ndarray, records: np.ndarray, permutations: int, seed: int) -> np.ndarray:
    """Return shap's values. It walks each permutation in both directions from every background row."""
    explainer = shap.PermutationExplainer(predict, shap.maskers.Independent(background, len(background)), seed=seed)
    evaluations = permutations * (2 * records.shape[1] + 1)
    return np.asarray(explainer(records, max_evals=evaluations, silent=True).values)


def compute_error(values: np.ndarray, reference: np.ndarray) -> float:
    """Return the relative error over all records and columns."""
    return float(np.linalg.norm(values - reference) / np.linalg.norm(reference))


def main() -> None:
    """Find the permutations with which shap reaches our error, and time them over LightGBM."""
    manifest, values_file, *folds = map(Path, sys.argv[1:])
    our_values = np.load(values_file)
    categories = json.loads((folds[0].parent / "columns.json").read_text())["categories"]
    table = pd.read_csv(folds[0].parent / "records.csv")
    codes = {name: pd.Categorical(table[name], names).codes for name, names in categories.items()}
    encoded = table.assign(**codes).to_numpy(float)
    background = encoded[choose_background_rows(len(table))]
    records = encoded[: len(our_values)]
    boosters = [lightgbm.Booster(model_file=fold) for fold in folds]

    def predict_with_libraries(rows: np.ndarray) -> np.ndarray:
        return np.mean([booster.predict(rows) for booster in boosters], axis=0)

    # Errors do not depend on who computes the rows, so the untimed runs use the faster side.
    with Ensemble.load(manifest) as ensemble:

        def predict_quickly(rows: np.ndarray) -> np.ndarray:
            frame = pd.DataFrame(rows, columns=table.columns)
            for name, names in categories.items():
                frame[name] = pd.Categorical.from_codes(frame[name].astype(int), names)
            return np.asarray(ensemble.predict(frame)["probabilities"][:, 1], float)

        np.testing.assert_allclose(predict_quickly(encoded), predict_with_libraries(encoded), atol=1e-5)
        reference = explain(predict_quickly, background, records, REFERENCE_PERMUTATIONS, seed=0)
        our_error = compute_error(our_values, reference)
        # shap's result for several permutations is the mean of those for each one.
        samples = []
        errors = []
        for seed in range(1, REFERENCE_PERMUTATIONS):
            samples.append(explain(predict_quickly, background, records, 1, seed))
            errors.append(compute_error(np.mean(samples, axis=0), reference))
            print(f"{seed} permutations: error {errors[-1]:.2%}, and ours {our_error:.2%}", file=sys.stderr)
            if errors[-1] <= our_error:
                break

    # shap is timed just before it reaches our error, which favours it.
    permutations = max(1, len(errors) - 1)
    start = time.perf_counter()
    explain(predict_with_libraries, background, records[:1], permutations, seed=1)
    seconds = time.perf_counter() - start
    results = {"our_error": our_error, "error": errors[permutations - 1], "seconds": seconds}
    print(json.dumps(results | {"permutations": permutations, "reference_permutations": REFERENCE_PERMUTATIONS}))


if __name__ == "__main__":
    main()
