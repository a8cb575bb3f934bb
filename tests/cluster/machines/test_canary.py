"""A real Traefik shifts requests between an ensemble and its canary, with the routes of the examples."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import numpy as np
import pytest
import tritonclient.grpc
import yaml

from support.testbed.add_ons import run_traefik
from support.testbed.load import Load, Rows
from support.testbed.machines import Machines
from support.testbed.models import COLUMNS
from support.testbed.processes import wait_for
from support.testbed.scraping import samples
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(600)  # the first test brings the cluster up
EXAMPLE = Path(__file__).parents[3] / "examples" / "kubernetes" / "canary.yaml"
CANARY, HTTP_ROUTE, GRPC_ROUTE = yaml.safe_load_all(EXAMPLE.read_text())
ROWS = np.linspace(-2, 2, COLUMNS, dtype=np.float32).reshape(1, COLUMNS)
ONE_CORE = {"kinds": ["CPU"], "max": 1}
WINDOW = 100
"""The number of consecutive responses whose split is checked."""


class Responders:
    """Records which ensemble has computed each response. The two have different members."""

    def __init__(self, stable: Served, canary: Served) -> None:
        self._stable = stable
        self._canary = canary
        self.is_canary: list[bool] = []

    def check(self, rows: Rows, response: Rows) -> bool:
        self.is_canary.append(self._canary.right(rows, response))
        return self._canary.right(rows, response) or self._stable.right(rows, response)

    def has_share(self, percent: int, since: int) -> bool:
        """Return whether the canary has its share of the last responses. Concurrent clients reorder a few."""
        window = self.is_canary[since:][-WINDOW:]
        tolerance = 0 if percent in (0, 100) else 2
        return len(window) == WINDOW and abs(sum(window) - percent) <= tolerance


def set_weights(machines: Machines, namespace: str, percent: int) -> None:
    for route in (HTTP_ROUTE, GRPC_ROUTE):
        stable, canary = route["spec"]["rules"][0]["backendRefs"]
        stable["weight"] = 100 - percent
        canary["weight"] = percent
        machines.plane.kubectl("apply", "-f", "-", manifests=[route], namespace=namespace)


def connect_grpc(port: int) -> tritonclient.grpc.InferenceServerClient:
    authority = ("grpc.default_authority", GRPC_ROUTE["spec"]["hostnames"][0])
    return tritonclient.grpc.InferenceServerClient(f"127.0.0.1:{port}", channel_args=[authority])


def is_routed(port: int) -> bool:
    with connect_grpc(port) as client:
        try:
            return bool(client.is_model_ready("digits"))
        except (tritonclient.grpc.InferenceServerException, grpc.RpcError):
            return False


@contextmanager
def send_grpc_load(port: int, responders: Responders) -> Iterator[Callable[[], bool]]:
    """Send requests over one connection, and yield a check of whether that has stopped. The first failure is raised."""
    stop = threading.Event()
    tensor = tritonclient.grpc.InferInput("x", list(ROWS.shape), "FP32")
    tensor.set_data_from_numpy(ROWS)

    def send() -> None:
        with connect_grpc(port) as client:
            while not stop.wait(0.01):
                assert responders.check(ROWS, client.infer("digits", [tensor], client_timeout=10).as_numpy("y"))

    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        try:
            yield sending.done
        finally:
            stop.set()
            sending.result()


def wait_for_share(protocols: Sequence[Responders], percent: int, has_failed: Callable[[], bool]) -> None:
    marks = [(responders, len(responders.is_canary)) for responders in protocols]
    wait_for(lambda: has_failed() or all(one.has_share(percent, since) for one, since in marks), f"{percent}%")


def test_canary_takes_over_and_hands_back_without_a_failed_request(
    machines: Machines, served: Callable[..., Served], room: str
) -> None:
    stable = served("digits", 2, devices=ONE_CORE)
    canary = served(CANARY["metadata"]["name"], 1, devices=ONE_CORE, serving=CANARY["spec"]["serving"])
    for ensemble in (stable, canary):
        ensemble.apply()
    for ensemble in (stable, canary):
        ensemble.wait()
    over_http = Responders(stable, canary)
    over_grpc = Responders(stable, canary)

    with run_traefik(machines.plane, room) as port:
        set_weights(machines, room, 0)
        wait_for(lambda: is_routed(port), "the routes")  # the HTTPRoute was applied first
        url = f"http://127.0.0.1:{port}/v2/models/digits/infer"
        load = Load(url, over_http.check, per_second=80, host=HTTP_ROUTE["spec"]["hostnames"][0])
        with load, send_grpc_load(port, over_grpc) as has_grpc_failed:
            for percent in (0, 10, 100, 10, 0):
                set_weights(machines, room, percent)
                wait_for_share((over_http, over_grpc), percent, lambda: has_grpc_failed() or bool(load.failures))

    assert not load.failures, load.summary()
    responses = over_http.is_canary + over_grpc.is_canary
    for ensemble, count in ((stable, responses.count(False)), (canary, responses.count(True))):
        ((labels, requests),) = samples(ensemble.pods()[0], "ensemble_inference_request_success_total")
        assert f'model="{ensemble.name}"' in labels and requests == count
