"""Trains three boosted-tree models and a neural network on scikit-learn's breast cancer data.

Writes the models to models/, and the rows that none of them has seen to held-out.csv, in the given folder.
"""

import os
import sys
from pathlib import Path

import numpy as np
import skops.io
from catboost import CatBoostClassifier
from lightgbm import LGBMClassifier
from sklearn.datasets import load_breast_cancer
from sklearn.impute import SimpleImputer
from sklearn.model_selection import train_test_split
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from xgboost import XGBClassifier

features, benign = load_breast_cancer(return_X_y=True, as_frame=True)
features = features.mask(np.random.default_rng(0).random(features.shape) < 0.05)  # real tables have gaps
x, x_held_out, y, y_held_out = train_test_split(features, 1 - benign, test_size=0.4, stratify=benign, random_state=0)

xgb = XGBClassifier(n_estimators=100, max_depth=3, n_jobs=1).fit(x, y)
lgb = LGBMClassifier(n_estimators=100, num_leaves=8, n_jobs=1, verbose=-1).fit(x[sorted(x)], y)  # another column order
cat = CatBoostClassifier(iterations=100, depth=4, thread_count=1, verbose=0, allow_writing_files=False).fit(x, y)
net = make_pipeline(SimpleImputer(), StandardScaler(), MLPClassifier((32,), alpha=1, max_iter=1000, random_state=0))
net.fit(x, y)

folder = Path(sys.argv[1] if len(sys.argv) > 1 else ".")
(folder / "models").mkdir(parents=True, exist_ok=True)
os.chdir(folder)
xgb.save_model("models/xgb.json")
lgb.booster_.save_model("models/lgb.txt")
cat.save_model("models/cat.cbm")
skops.io.dump(net, "models/net.skops")
x_held_out.assign(malignant=y_held_out).to_csv("held-out.csv", index=False)

blend = [lgb.predict_proba(x_held_out[sorted(x)]), *(model.predict_proba(x_held_out) for model in (xgb, cat, net))]
np.save("expected.npy", np.mean(blend, axis=0))
print(f"Wrote 4 models and {len(x_held_out)} held-out rows to {folder}.")
