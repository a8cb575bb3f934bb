"""A real Traefik shifts requests between an ensemble and its canary, with the routes of the examples."""

from __future__ import annotations

import json
import re
import signal
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import tritonclient.grpc
import yaml

from ensemble_operator.manifests.exposure import with_default_ports
from ensemble_operator.manifests.objects import Owner
from ensemble_operator.manifests.services import build_service
from ensemble_runtime.config import Serving
from support.testbed.add_ons import run_traefik
from support.testbed.client import Manifest
from support.testbed.controlplane import ControlPlane
from support.testbed.load import Load, Rows
from support.testbed.models import CLASSES, CLASSIFIERS, COLUMNS, Classifier
from support.testbed.processes import Program, free_ports, wait_for

pytestmark = pytest.mark.timeout(600)
EXAMPLE = Path(__file__).parents[2] / "examples" / "kubernetes" / "canary.yaml"
CANARY, HTTP_ROUTE, GRPC_ROUTE = yaml.safe_load_all(EXAMPLE.read_text())
ROWS = np.linspace(-2, 2, COLUMNS, dtype=np.float32).reshape(1, COLUMNS)
WINDOW = 100
"""The number of consecutive responses whose split is checked."""


@dataclass(frozen=True)
class Runtime:
    """A runtime on loopback that serves one classifier."""

    name: str
    classifier: Classifier
    http_port: int
    grpc_port: int

    def is_right(self, rows: Rows, response: Rows) -> bool:
        return bool(np.allclose(response, self.classifier.predict(rows), atol=1e-4))

    def get(self, path: str) -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.http_port}{path}", timeout=10) as response:
            return str(response.read().decode())

    def is_ready(self) -> bool:
        try:
            self.get("/v2/health/ready")
        except OSError:
            return False
        return True

    def count_requests(self) -> float:
        """Return the successful requests that its metrics report under its own name."""
        pattern = rf'^ensemble_inference_request_success_total{{model="{self.name}".*}} (\S+)$'
        (count,) = re.findall(pattern, self.get("/metrics"), re.MULTILINE)
        return float(count)


@contextmanager
def serve(runtime: Runtime, serving: Manifest, folder: Path) -> Iterator[Program]:
    model = folder / f"{runtime.name}.onnx"
    model.write_bytes(runtime.classifier.content)
    config = {
        "name": runtime.name,
        "members": [{"name": "net", "model": {"uri": model.as_uri(), "format": "ONNX"}}],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [COLUMNS]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [CLASSES]}],
        "combination": {"rule": "Mean", "predictions": "Probabilities"},
        "devices": [{"name": "cpu0", "kind": "CPU", "type": "cpu-1", "memoryBytes": 2**30}],
        "cells": [{"device": "cpu0", "member": "net", "batchSize": 8}],
        "serving": serving | {"grpcPort": runtime.grpc_port},
        "listen": {"host": "127.0.0.1", "port": runtime.http_port},
    }
    file = model.with_suffix(".json")
    file.write_text(json.dumps(config))
    program = Program(runtime.name, [sys.executable, "-m", "ensemble_runtime", "serve", file], file.with_suffix(".log"))
    program.start()
    try:
        yield program
    finally:
        program.kill(signal.SIGTERM)


def expose(plane: ControlPlane, namespace: str, runtime: Runtime) -> None:
    """Create the Service that the operator builds, with the runtime in place of a pod."""
    service = build_service(Owner(runtime.name, namespace, "uid"), with_default_ports(Serving()))
    del service["metadata"]["ownerReferences"], service["spec"]["selector"]
    plane.admin.create(service)
    labels = {"kubernetes.io/service-name": runtime.name}
    endpoints = {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": runtime.name, "namespace": namespace, "labels": labels},
        "addressType": "FQDN",  # the type IPv4 excludes loopback, where the tests' servers listen
        "endpoints": [{"addresses": ["127.0.0.1"], "conditions": {"ready": True}}],
        "ports": [{"name": "http", "port": runtime.http_port}, {"name": "grpc", "port": runtime.grpc_port}],
    }
    plane.admin.create(endpoints)


class Responders:
    """Records which ensemble has computed each response. The two have different models."""

    def __init__(self, stable: Runtime, canary: Runtime) -> None:
        self._stable = stable
        self._canary = canary
        self.is_canary: list[bool] = []

    def check(self, rows: Rows, response: Rows) -> bool:
        self.is_canary.append(self._canary.is_right(rows, response))
        return self._canary.is_right(rows, response) or self._stable.is_right(rows, response)

    def has_share(self, percent: int, since: int) -> bool:
        """Return whether the canary has its share of the last responses. Concurrent clients reorder a few."""
        window = self.is_canary[since:][-WINDOW:]
        tolerance = 0 if percent in (0, 100) else 2
        return len(window) == WINDOW and abs(sum(window) - percent) <= tolerance


def set_weights(plane: ControlPlane, namespace: str, percent: int) -> None:
    for route in (HTTP_ROUTE, GRPC_ROUTE):
        stable, canary = route["spec"]["rules"][0]["backendRefs"]
        stable["weight"] = 100 - percent
        canary["weight"] = percent
        plane.admin.apply(route | {"metadata": route["metadata"] | {"namespace": namespace}})


def connect_grpc(port: int) -> tritonclient.grpc.InferenceServerClient:
    authority = ("grpc.default_authority", GRPC_ROUTE["spec"]["hostnames"][0])
    return tritonclient.grpc.InferenceServerClient(f"127.0.0.1:{port}", channel_args=[authority])


def is_routed(port: int) -> bool:
    headers = {"Host": HTTP_ROUTE["spec"]["hostnames"][0]}
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v2/models/digits/ready", headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=10), connect_grpc(port) as client:
            return bool(client.is_model_ready("digits"))
    except (OSError, tritonclient.grpc.InferenceServerException):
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
                assert responders.check(ROWS, client.infer("digits", [tensor], client_timeout=60).as_numpy("y"))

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


@pytest.fixture
def runtimes(control_plane: ControlPlane, namespace: str, tmp_path: Path) -> Iterator[tuple[Runtime, Runtime]]:
    """The stable ensemble and the canary of the example, each behind its Service."""
    ports = free_ports(4)
    stable = Runtime("digits", CLASSIFIERS[0], *ports[:2])
    canary = Runtime(CANARY["metadata"]["name"], CLASSIFIERS[1], *ports[2:])
    with serve(stable, {}, tmp_path) as first, serve(canary, CANARY["spec"]["serving"], tmp_path) as second:
        for runtime, program in ((stable, first), (canary, second)):
            program.wait_until(runtime.is_ready, "ready")
            expose(control_plane, namespace, runtime)
        yield stable, canary


def test_canary_takes_over_and_hands_back_without_a_failed_request(
    control_plane: ControlPlane, namespace: str, runtimes: tuple[Runtime, Runtime], traefik: Path
) -> None:
    stable, canary = runtimes
    over_http = Responders(stable, canary)
    over_grpc = Responders(stable, canary)

    with run_traefik(traefik, control_plane, namespace) as port:
        set_weights(control_plane, namespace, 0)
        wait_for(lambda: is_routed(port), "the routes")
        url = f"http://127.0.0.1:{port}/v2/models/digits/infer"
        load = Load(url, over_http.check, per_second=80, timeout=60, host=HTTP_ROUTE["spec"]["hostnames"][0])
        with load, send_grpc_load(port, over_grpc) as has_grpc_failed:
            for percent in (0, 10, 100, 10, 0):
                set_weights(control_plane, namespace, percent)
                wait_for_share((over_http, over_grpc), percent, lambda: has_grpc_failed() or bool(load.failures))

    assert not load.failures, load.summary()
    is_canary = over_http.is_canary + over_grpc.is_canary
    assert (stable.count_requests(), canary.count_requests()) == (is_canary.count(False), is_canary.count(True))
