"""Trains the predictors of autogluon_serving.py: `python autogluon_predictors.py RECIPE FOLDER`."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

EXAMPLE = Path(__file__).parents[2] / "examples" / "autogluon" / "train.py"
TRAINING_ROWS = 2000
SAMPLE_ROWS = 1000
TREES = {"GBM": {"num_boost_round": 100}, "XGB": {"n_estimators": 100}, "CAT": {"iterations": 100}}
BAGGED = TREES | {"NN_TORCH": {"num_epochs": 3}}
RECIPES = {
    "three-fold-trees": {"hyperparameters": TREES, "num_bag_folds": 3},
    "five-folds": {"hyperparameters": BAGGED | {"RF": {"n_estimators": 100}}, "num_bag_folds": 5},
    "hundred-models": {"hyperparameters": {1: BAGGED, 2: {"GBM": BAGGED["GBM"]}}, "num_bag_folds": 20},
}
SERVED_MODELS = {
    "three-fold-trees": "WeightedEnsemble_L3",
    "five-folds": "WeightedEnsemble_L3",
    "hundred-models": "LightGBM_BAG_L2",
}
"""Models that use both stack levels, which the best one may not."""
DROPPED_COLUMNS = {"three-fold-trees": ["comment"]}
"""Without its free text, the table has numbers, categories, a Boolean and a date."""


def train(recipe: str, folder: Path) -> None:
    """Write `predictor/`, and then `sample.csv` with unseen rows."""
    from autogluon.tabular import TabularPredictor

    make_customers = runpy.run_path(str(EXAMPLE))["make_customers"]
    dropped = DROPPED_COLUMNS.get(recipe, [])
    predictor = TabularPredictor("churn", eval_metric="log_loss", path=str(folder / "predictor"), verbosity=0)
    predictor.fit(
        make_customers(TRAINING_ROWS, seed=0).drop(columns=dropped),
        num_stack_levels=1,
        dynamic_stacking=False,
        raise_on_model_failure=True,
        ag_args_ensemble={"fold_fitting_strategy": "sequential_local"},
        num_cpus=1,
        **RECIPES[recipe],
    )
    make_customers(SAMPLE_ROWS, seed=1).drop(columns=["churn", *dropped]).to_csv(folder / "sample.csv", index=False)


if __name__ == "__main__":
    train(sys.argv[1], Path(sys.argv[2]))
