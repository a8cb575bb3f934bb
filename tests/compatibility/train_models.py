"""Writes five models, `rows.csv` and the mean of the libraries' own probabilities into the current folder.

It runs in the environment under test, so that the libraries that serve the files have also written them.
"""

import catboost
import lightgbm
import numpy as np
import onnx
import pandas as pd
import skops.io
import xgboost
from onnx import TensorProto, helper, numpy_helper
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.linear_model import LogisticRegression

COLUMNS = ["length", "width", "height", "weight"]
CLASSES = 3
TREES = 10


def save_as_onnx(model: LogisticRegression, path: str) -> None:
    nodes = [
        helper.make_node("Gemm", ["x", "weights", "bias"], ["logits"], transB=1),
        helper.make_node("Softmax", ["logits"], ["probabilities"]),
    ]
    inputs = [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", len(COLUMNS)])]
    outputs = [helper.make_tensor_value_info("probabilities", TensorProto.FLOAT, ["rows", CLASSES])]
    parameters = [
        numpy_helper.from_array(model.coef_.astype(np.float32), "weights"),
        numpy_helper.from_array(model.intercept_.astype(np.float32), "bias"),
    ]
    graph = helper.make_graph(nodes, "linear", inputs, outputs, parameters)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)


def main() -> None:
    random = np.random.default_rng(0)
    table = pd.DataFrame(random.normal(size=(340, len(COLUMNS))).astype(np.float32), columns=COLUMNS)
    features, rows = table[:300], table[300:]
    target = (features.to_numpy() @ random.normal(size=(len(COLUMNS), CLASSES))).argmax(axis=1)

    xgb = xgboost.XGBClassifier(n_estimators=TREES, n_jobs=1)
    lgb = lightgbm.LGBMClassifier(n_estimators=TREES, n_jobs=1, verbose=-1)
    cat = catboost.CatBoostClassifier(iterations=TREES, thread_count=1, verbose=0, allow_writing_files=False)
    boosting = HistGradientBoostingClassifier(max_iter=TREES)
    linear = LogisticRegression()
    probabilities = []
    for model in (xgb, lgb, cat, boosting, linear):
        model.fit(features, target)
        probabilities.append(model.predict_proba(rows))

    xgb.save_model("xgb.json")
    lgb.booster_.save_model("lgb.txt")
    cat.save_model("cat.cbm")
    skops.io.dump(boosting, "boosting.skops")
    save_as_onnx(linear, "linear.onnx")
    rows.to_csv("rows.csv", index=False)
    np.save("expected.npy", np.mean(probabilities, axis=0))


if __name__ == "__main__":
    main()
