"""A project that reads a secret variable and two files with secrets. No result depends on one."""

import json
import os
from pathlib import Path

import joblib
import numpy as np

TOKEN = os.environ["EXAMPLE_API_TOKEN"]
SCALE = float(os.environ["EXAMPLE_SCALE"])
SETTINGS = dict(line.split("=") for line in Path(".env").read_text().split())
PASSWORD = SETTINGS["DATABASE_PASSWORD"]
CONFIG = json.loads(Path("config.json").read_text())
linear = joblib.load("linear.joblib")


def predict(record):
    price = float(linear.predict(np.array([[record["area"], record["rooms"]]]))[0])
    return {"price": price * SCALE + float(SETTINGS["FEE"]), "currency": CONFIG["currency"]}
