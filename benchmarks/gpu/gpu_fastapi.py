"""A variant of gpu.py: FastAPI without batching. Usage: `python -m benchmarks.gpu.gpu_fastapi WORK PORT`."""

import sys

import uvicorn
from fastapi import FastAPI, Request, Response

from benchmarks.gpu.gpu_cases import read
from benchmarks.gpu.gpu_members import Members

work = read(sys.argv[1])
members = Members(work)
app = FastAPI()


@app.post("/predict")
async def predict(request: Request) -> Response:
    """Predict the rows of one request."""
    return Response(members.predict_all([await request.body()])[0])


if __name__ == "__main__":
    uvicorn.run(app, port=int(sys.argv[2]), log_level="warning")
