from contextlib import asynccontextmanager

import joblib
import numpy as np
from fastapi import FastAPI, HTTPException, Request


@asynccontextmanager
async def lifespan(app):
    yield {"models": joblib.load("models.joblib")}


app = FastAPI(lifespan=lifespan)


@app.post("/predict")
def predict(house: dict, request: Request):
    if "area" not in house:
        raise HTTPException(422, "area is missing")
    forest, linear = request.state.models
    row = np.array([[house["area"], house["rooms"]]], float)
    return {"price": float(forest.predict(row)[0] + linear.predict(row)[0]) / 2}


@app.post("/greet/{name}")
def greet(name: str):
    return {"greeting": f"Hello, {name}"}
