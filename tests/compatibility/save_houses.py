"""Saves categorical boosters, a forest and a stack as `houses`, and writes new records with the libraries' results."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
from sklearn.compose import make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier, RandomForestClassifier, StackingClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from threadpoolctl import threadpool_limits
from xgboost import XGBClassifier

import ensemblectl

random = np.random.default_rng(0)
cities = pd.Categorical(random.choice(["Bern", "Genève", "Zürich"], 200))
houses = pd.DataFrame({"area": random.uniform(20, 200, 200).round(1), "city": cities})
labels = (houses.area + 60 * (cities == "Genève") + random.normal(0, 20, 200) > 130).astype(int)


def encode_cities(model):
    return make_pipeline(make_column_transformer((OneHotEncoder(), ["city"]), remainder="passthrough"), model)


parts = [
    ("forest", RandomForestClassifier(10, random_state=0)),
    ("boosting", HistGradientBoostingClassifier(max_iter=10)),
]
members = {
    "booster": XGBClassifier(n_estimators=10, n_jobs=1, enable_categorical=True),
    "dart": XGBClassifier(n_estimators=10, n_jobs=1, enable_categorical=True, booster="dart", rate_drop=0.5),
    "forest": encode_cities(RandomForestClassifier(10, random_state=0)),
    "stack": encode_cities(StackingClassifier(parts, cv=2)),
}
if "categorical_features" in RandomForestClassifier().get_params():
    members["categorical"] = RandomForestClassifier(10, random_state=0, categorical_features=["city"])

training, unseen = houses[:150], houses[150:]
with threadpool_limits(1):
    for model in members.values():
        model.fit(training, labels[:150])
    report = ensemblectl.save("houses", members, data=training, verify=False)
    expected = np.mean([model.predict_proba(unseen) for model in members.values()], axis=0)

results = {"records": unseen.to_dict("records"), "expected": expected.tolist(), "acceleration": report.acceleration}
Path("houses.json").write_text(json.dumps(results))
