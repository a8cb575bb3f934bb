"""gRPC, tracing and the web UI, through an ensemble's Service."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np
import pytest
import tritonclient.grpc

from support.collector import collecting
from support.testbed.machines import OUTSIDE_ADDRESS, Machines
from support.testbed.models import COLUMNS
from support.testbed.served import Served

pytestmark = pytest.mark.timeout(1200)  # the first test brings the cluster up
ROWS = np.linspace(-2, 2, 5 * COLUMNS, dtype=np.float32).reshape(5, COLUMNS)


def predicted(address: str, model: str, **headers: str) -> np.ndarray:
    """Return the prediction that Triton's gRPC client receives."""
    tensor = tritonclient.grpc.InferInput("x", list(ROWS.shape), "FP32")
    tensor.set_data_from_numpy(ROWS)
    with tritonclient.grpc.InferenceServerClient(address) as client:
        assert client.is_server_ready() and client.is_model_ready(model)
        return client.infer(model, [tensor], headers=headers).as_numpy("y")


@contextmanager
def forwarded(machines: Machines, served: Served, port: int) -> Iterator[str]:
    """Forward a local address to a port of the ensemble's Service with kubectl."""
    command = ["kubectl", "port-forward", f"service/{served.name}", f":{port}"]
    environment = machines.environment(served.space.namespace)
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            told = re.search(r"127\.0\.0\.1:\d+", process.stdout.readline())
            assert told, "kubectl does not say where"
            yield told[0]
        finally:
            process.terminate()


def test_triton_grpc_client_is_served_and_traced(machines: Machines, served: Callable[..., Served]) -> None:
    with collecting(OUTSIDE_ADDRESS) as collector:
        traced = served("traced", 2, serving={"tracing": {"endpoint": collector.url}})
        traced.apply()
        traced.wait()
        address = machines.service_url(traced.space.namespace, traced.name).removeprefix("http://")
        trace = "7" * 32
        answer = predicted(address.replace(":8000", ":8001"), traced.name, traceparent=f"00-{trace}-{'1' * 16}-01")
        assert traced.right(ROWS, answer)
        spans = collector.trace(trace, 3)
    assert spans.keys() == {"infer traced", "infer traced/net-0", "infer traced/net-1"}
    with forwarded(machines, traced, 8001) as address:
        assert traced.right(ROWS, predicted(address, traced.name))
