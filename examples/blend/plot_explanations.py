"""Draws shap's plots for an ensemble with explanations: `python plot_explanations.py ensemble.yaml rows.csv`.

It needs `pip install shap matplotlib`.
"""

from __future__ import annotations

import sys

import pandas as pd
import shap
from matplotlib import pyplot

from ensemblectl import Ensemble

MAX_ROWS = 50


def main() -> None:
    """Explain the first rows of a table, and save two plots in the working directory."""
    manifest, table = sys.argv[1:]
    rows = pd.read_csv(table, nrows=MAX_ROWS)
    with Ensemble.load(manifest) as ensemble:
        result = ensemble.explain(rows)

    columns = list(result.columns)
    explanation = shap.Explanation(result.values, result.base_values, rows[columns].to_numpy(), feature_names=columns)
    shap.plots.waterfall(explanation[0], show=False)
    pyplot.savefig("waterfall.png", bbox_inches="tight")
    pyplot.clf()
    shap.plots.bar(explanation, show=False)
    pyplot.savefig("bar.png", bbox_inches="tight")


if __name__ == "__main__":
    main()
