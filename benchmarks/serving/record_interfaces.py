"""The time of a saved function through each interface, for one record and for many, beside the plain function."""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import pandas as pd
import tritonclient.grpc as triton
import urllib3
from sklearn.linear_model import Ridge

import ensemblectl
from benchmarks.harness.common import Effort, Report, alternate, main
from benchmarks.harness.load import Target
from benchmarks.harness.planned import fresh_profiles
from benchmarks.harness.servers import free_port, start_up

SIZES = (1, 5000)
NUMBERS = [f"x{column}" for column in range(12)]
REGIONS = ("north", "south", "west")
NAME = "orders"
START_SECONDS = 120

Send = Callable[[], object]


def generate_orders(count: int, seed: int) -> pd.DataFrame:
    """Return a table with an ID, a text and twelve numbers."""
    random = np.random.default_rng(seed)
    numbers = pd.DataFrame(random.normal(size=(count, len(NUMBERS))).round(4), columns=NUMBERS)
    return numbers.assign(order=np.arange(count), region=random.choice(REGIONS, count))


def score_record(model: Ridge, record: Mapping[str, Any]) -> dict[str, Any]:
    """Score one order."""
    score = float(model.predict([[record[name] for name in NUMBERS]])[0])
    return {"order": record["order"], "score": score + (record["region"] == "north")}


def score_frame(model: Ridge, frame: pd.DataFrame) -> pd.DataFrame:
    """Score a table of orders."""
    scores = model.predict(frame[NUMBERS].to_numpy())
    return pd.DataFrame({"order": frame["order"], "score": scores + (frame["region"] == "north")})


def list_tensors(orders: pd.DataFrame) -> list[tuple[str, str, np.ndarray[Any, Any]]]:
    """Return the name, the datatype and the values of each column."""
    datatypes = dict.fromkeys(NUMBERS, "FP64") | {"order": "INT64", "region": "BYTES"}
    return [(name, datatype, orders[name].to_numpy()) for name, datatype in datatypes.items()]


def prepare_http(pool: urllib3.HTTPConnectionPool, orders: pd.DataFrame) -> dict[str, Send]:
    """Return a sender for each format of HTTP. The bodies are encoded in advance."""
    tensors = []
    for name, datatype, values in list_tensors(orders):
        tensors.append({"name": name, "datatype": datatype, "shape": [len(values)], "data": values.tolist()})

    def post(path: str, content_type: str, body: str) -> None:
        response = pool.request("POST", path, body=body, headers={"Content-Type": content_type})
        if response.status != 200:
            raise RuntimeError(f"{path}: {response.data!r}")

    records = json.dumps({"instances": orders.to_dict("records")})
    return {
        "JSON": partial(post, f"/v1/models/{NAME}:predict", "application/json", records),
        "CSV": partial(post, "/invocations", "text/csv", orders.to_csv(index=False)),
        "V2": partial(post, f"/v2/models/{NAME}/infer", "application/json", json.dumps({"inputs": tensors})),
    }


def prepare_grpc(client: triton.InferenceServerClient, orders: pd.DataFrame) -> Send:
    """Return a sender that uses Triton's client."""
    inputs = []
    for name, datatype, values in list_tensors(orders):
        inputs.append(triton.InferInput(name, [len(values)], datatype).set_data_from_numpy(values))
    return partial(client.infer, NAME, inputs)


def time_calls(send: Send, seconds: float) -> float:
    """Return the median milliseconds of a call, among at least three."""
    times: list[float] = []
    while len(times) < 3 or sum(times) < seconds:
        started = time.perf_counter()
        send()
        times.append(time.perf_counter() - started)
    return median(times) * 1e3


def call_plainly(function: Callable[[Any], Any], orders: pd.DataFrame, *, is_batched: bool) -> Send:
    """Return the user's own call, on values that are already in memory."""
    if is_batched:
        return partial(function, orders)
    records = orders.to_dict("records")
    return lambda: list(map(function, records))


def measure_function(function: Callable[[Any], Any], effort: Effort, *, is_batched: bool) -> list[Sequence[str]]:
    """Save and serve a function, and return a row of the table for each size."""
    port = free_port()
    grpc_port = free_port()
    rows = []
    with tempfile.TemporaryDirectory() as scratch, fresh_profiles():
        manifest = ensemblectl.save(
            Path(scratch, NAME),
            predict=function,
            data=generate_orders(32, 0),
            batched=is_batched,
            verify=False,
            manifest={"spec": {"serving": {"grpcPort": grpc_port}}},
        ).manifest
        with (
            closing(start_up(manifest, port)) as server,
            urllib3.HTTPConnectionPool("127.0.0.1", port) as pool,
            triton.InferenceServerClient(f"127.0.0.1:{grpc_port}") as client,
            ensemblectl.Ensemble.load(manifest) as ensemble,
        ):
            server.first_answer(Target(f"http://127.0.0.1:{port}/ping", {}, b""), START_SECONDS)
            for size in SIZES:
                orders = generate_orders(size, 1)
                senders = {"plain": call_plainly(function, orders, is_batched=is_batched), **prepare_http(pool, orders)}
                senders["gRPC"] = prepare_grpc(client, orders)
                senders["client"] = partial(ensemble.predict, orders)
                sides = {name: partial(time_calls, send, effort.seconds) for name, send in senders.items()}
                times = alternate(sides, effort.rounds)
                kind = "vectorized" if is_batched else "one record"
                rows.append([kind, f"{size:,}", *(f"{median(times[name]):.2f}" for name in senders)])
    return list(rows)


def measure_interfaces(effort: Effort) -> Report:
    """Measure both kinds of function."""
    training = generate_orders(1000, 2)[NUMBERS].to_numpy()
    model = Ridge().fit(training, training.sum(axis=1))
    rows = measure_function(partial(score_record, model), effort, is_batched=False)
    rows += measure_function(partial(score_frame, model), effort, is_batched=True)
    return Report(
        "A `predict` without members calls a ridge regression on orders with an ID, a text and twelve numbers. One "
        "client sends one request at a time, and the table has the median milliseconds of a request. Bodies and "
        "tensors are encoded in advance, except by the Python client, which gets a DataFrame. V2 and gRPC have one "
        f"tensor for each column. Medians of {effort.rounds} alternating runs of {effort.seconds:g} s.",
        ["function", "records", "plain Python", "JSON", "CSV", "V2", "gRPC", "Python client"],
        rows,
    )


if __name__ == "__main__":
    main(measure_interfaces, seconds=0.5, rounds=3)
