"""Runs with XGBoost 3.2, whose files cut the categories of a column that has one beyond ASCII."""

from pathlib import Path
from unittest import TestCase

import joblib
import numpy as np
import pandas as pd
from sklearn.calibration import CalibratedClassifierCV

from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.backends.registry import read_signature
from ensemble_runtime.models.members.loader import load_member
from ensemblectl.cli.output import show_messages_on_stderr
from support.tables import init_table
from support.trees import make_table, predict, save, train

show_messages_on_stderr()
assert_raises = TestCase().assertRaisesRegex
random = np.random.default_rng(0)
cities = pd.Categorical(random.choice(["Bern", "Oslo", "Zürich"], 120))
frame = pd.DataFrame({"debt": random.normal(size=120), "city": cities})
frame.to_csv("rows.csv", index=False)
target = (frame["debt"] + 2 * (frame["city"] == "Zürich") > 1).astype(int)
model = train("XGBoost", make_table(40)).fit(frame, target)
path = save(model, Path.cwd())

features = read_signature(path, "XGBoost").inputs[0].features
assert [feature.name for feature in features if feature.is_damaged] == ["city"]
assert "send their codes" in init_table(path).stderr

other_member = save(train("LightGBM", make_table(40)).fit(frame, target), Path.cwd())
for arguments in ([other_member], ["--data", "rows.csv"]):
    served = init_table(path, *arguments, "--strict")
    assert served.spec.members[0].categories == {"city": ("Bern", "Oslo", "Zürich")}
    np.testing.assert_allclose(served.predict_members(frame)[0], predict(model, frame), atol=1e-6)

stale = to_runtime_member(served.spec.members[0], "").model_copy(update={"categories": {"city": ("Oslo", "Bern")}})
with assert_raises(ModelInvalidError, "`categories`: those of 'city' differ"):
    load_member(stale, path, served.spec.inputs, served.spec.outputs, default_cpu_device())

joblib.dump(CalibratedClassifierCV(model, cv=2).fit(frame, target), "model.joblib")
with assert_raises(ModelInvalidError, r"cut the last categories of 'city'.*--data"):
    init_table("model.joblib", "--allow-pickle")
