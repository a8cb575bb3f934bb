"""Explains one record with shap's ExactExplainer over the predictions of a server. It runs in shap's environment.

Usage: exact_shap.py URL TABLE.json, where the table has `background`, `record` and `element`.
"""

import json
import sys
import urllib.request
from pathlib import Path

import numpy as np
import shap

REQUEST_ROWS = 2000


def main():
    url, file = sys.argv[1:]
    table = json.loads(Path(file).read_text())
    rows = [*table["background"], table["record"]]
    columns = list(table["record"])

    def predict(sources):
        """Each element of `sources` is the index of the row from which that cell is taken."""
        records = [{name: rows[int(row)][name] for name, row in zip(columns, own, strict=True)} for own in sources]
        results = []
        for start in range(0, len(records), REQUEST_ROWS):
            body = json.dumps({"instances": records[start : start + REQUEST_ROWS]}).encode()
            with urllib.request.urlopen(url, body) as response:
                results += json.load(response)["predictions"]
        results = [result[table["output"]] if isinstance(result, dict) else result for result in results]
        return np.reshape(results, (len(results), -1))[:, table["element"]]

    sources = np.tile(np.arange(len(rows), dtype=float)[:, None], len(columns))
    explanation = shap.ExactExplainer(predict, shap.maskers.Independent(sources[:-1], len(rows)))(sources[-1:])
    values = dict(zip(columns, explanation.values[0].tolist(), strict=True))
    print(json.dumps({"values": values, "base_value": float(explanation.base_values[0])}))


if __name__ == "__main__":
    main()
