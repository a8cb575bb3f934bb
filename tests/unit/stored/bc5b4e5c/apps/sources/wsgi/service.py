import joblib
import numpy as np
from flask import Flask, request

app = Flask(__name__)
forest, linear = joblib.load("models.joblib")


@app.post("/predict")
def predict():
    house = request.get_json()
    if "area" not in house:
        return {"missing": "area"}, 422
    row = np.array([[house["area"], house["rooms"]]], float)
    return {"price": float(forest.predict(row)[0] + linear.predict(row)[0]) / 2}


@app.post("/greet/<name>")
def greet(name):
    return {"greeting": f"Hello, {name}"}
