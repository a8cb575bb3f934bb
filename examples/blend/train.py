"""Trains three boosted-tree models and a neural network on a generated table of customers.

Writes the models to models/, and the rows that none of them has seen to held-out.csv, in the given folder.
"""

import os
import sys
from pathlib import Path

import numpy as np
import skops.io
from catboost import CatBoostClassifier
from customers import generate_customers
from lightgbm import LGBMClassifier
from sklearn.impute import SimpleImputer
from sklearn.model_selection import train_test_split
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from xgboost import XGBClassifier

features, churns = generate_customers(rows=8000, seed=0)
x, x_held_out, y, y_held_out = train_test_split(features, churns, test_size=0.5, shuffle=False)

xgb = XGBClassifier(n_estimators=150, learning_rate=0.1, n_jobs=1)
xgb.fit(x, y)
lgb = LGBMClassifier(n_estimators=150, learning_rate=0.1, n_jobs=1, verbose=-1)
lgb.fit(x[sorted(x)], y)  # another column order
cat = CatBoostClassifier(iterations=150, learning_rate=0.1, thread_count=1, verbose=0, allow_writing_files=False)
cat.fit(x, y)
mlp = MLPClassifier((32,), alpha=0.1, learning_rate_init=0.01, max_iter=1000, random_state=0)
net = make_pipeline(SimpleImputer(), StandardScaler(), mlp)
net.fit(x, y)

folder = Path(sys.argv[1] if len(sys.argv) > 1 else ".")
(folder / "models").mkdir(parents=True, exist_ok=True)
os.chdir(folder)
xgb.save_model("models/xgb.json")
lgb.booster_.save_model("models/lgb.txt")
cat.save_model("models/cat.cbm")
skops.io.dump(net, "models/net.skops")
x_held_out.assign(churn=y_held_out).to_csv("held-out.csv", index=False)

blend = [lgb.predict_proba(x_held_out[sorted(x)]), *(model.predict_proba(x_held_out) for model in (xgb, cat, net))]
np.save("expected.npy", np.mean(blend, axis=0))
print(f"Wrote 4 models and {len(x_held_out)} held-out rows to {folder}.")
