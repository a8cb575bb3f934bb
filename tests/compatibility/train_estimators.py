"""Writes a pipeline, a forest and a stacker into the current folder, with rows and their predictions."""

import pickle
from pathlib import Path

import joblib
import numpy as np
import pandas as pd
from sklearn.compose import make_column_transformer
from sklearn.ensemble import GradientBoostingClassifier, RandomForestClassifier, StackingClassifier
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler


def main() -> None:
    random = np.random.default_rng(0)
    numbers = pd.DataFrame(random.normal(size=(300, 3)).round(2), columns=["age", "debt", "income"])
    table = numbers.assign(city=random.choice(["Oslo", "Lima", "Rome"], 300), rent=random.choice([1.5, 3, np.nan], 300))
    target = (table.age - table.debt + (table.city == "Oslo") + random.normal(size=300) > 0).astype(int)

    scaling = make_pipeline(SimpleImputer(), StandardScaler())
    encoding = make_column_transformer((OneHotEncoder(), ["city"]), (scaling, ["rent"]), remainder="passthrough")
    pipeline = make_pipeline(encoding, GradientBoostingClassifier(n_estimators=10, random_state=0))
    forest = RandomForestClassifier(5, max_depth=3, random_state=0)
    stacker = StackingClassifier([("forest", forest), ("linear", LogisticRegression())], cv=2)

    joblib.dump(pipeline.fit(table, target), "pipeline.pkl", compress=3)
    joblib.dump(stacker.fit(numbers, target), "stacker.pkl")
    Path("forest.pkl").write_bytes(pickle.dumps(forest.fit(numbers, target)))
    for name, model, rows in (
        ("pipeline", pipeline, table),
        ("forest", forest, numbers),
        ("stacker", stacker, numbers),
    ):
        rows[:50].to_csv(f"{name}.csv", index=False)
        np.save(f"{name}.npy", model.predict_proba(rows[:50]))


if __name__ == "__main__":
    main()
