"""Clients that keep their connections reach a new replica, with the default connection age of a cluster."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc
import tritonclient.http

from support.testbed.machines import Machines
from support.testbed.models import COLUMNS
from support.testbed.processes import wait_for
from support.testbed.scraping import samples
from support.testbed.served import Served

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test brings the cluster up
CLIENTS = 12
"""Persistent clients per protocol."""
ROWS = {"http": 1, "grpc": 2}
"""The rows of a request differ by protocol, so that the totals of rows and requests reveal the share of each."""


def count_requests(pod: dict[str, Any]) -> np.ndarray:
    """Return the successful HTTP and gRPC requests of a pod."""
    requests, rows = (
        sum(value for _, value in samples(pod, f"ensemble_inference_{name}_total"))
        for name in ("request_success", "count")
    )
    return np.array([2 * requests - rows, rows - requests])


def test_new_replica_gets_its_share_of_persistent_clients(machines: Machines, served: Callable[..., Served]) -> None:
    ensemble = served("rebalanced", 1)
    ensemble.apply(devices={"kinds": ["CPU"], "max": 1})
    ensemble.has(1)
    (old,) = ensemble.pods()
    address = ensemble.cluster.url(ensemble.space.namespace, ensemble.name).removeprefix("http://")
    done = threading.Event()

    def send_requests(protocol: str) -> None:
        """Send five requests a second on one client, without retries. A failed request raises."""
        rows = np.ones((ROWS[protocol], COLUMNS), np.float32)
        if protocol == "http":
            library, client = tritonclient.http, tritonclient.http.InferenceServerClient(address)
        else:
            own_connection = [("grpc.use_local_subchannel_pool", 1)]
            library = tritonclient.grpc
            client = library.InferenceServerClient(address.replace(":8000", ":8001"), channel_args=own_connection)
        tensor = library.InferInput("x", list(rows.shape), "FP32")
        tensor.set_data_from_numpy(rows)
        with closing(client):
            while not done.wait(0.2):
                assert ensemble.right(rows, client.infer(ensemble.name, [tensor]).as_numpy("y"))

    def has_its_share() -> bool:
        before = np.array([count_requests(old), count_requests(new)])
        time.sleep(5)
        counts = np.array([count_requests(old), count_requests(new)]) - before
        shares = counts[1] / counts.sum(axis=0)
        print(f"{time.monotonic() - ready:.0f} s: the new replica has {shares.round(2)} of HTTP and gRPC requests")
        return bool((shares > 0.3).all())

    with ThreadPoolExecutor(2 * CLIENTS) as pool:
        clients = [pool.submit(send_requests, protocol) for protocol in ROWS for _ in range(CLIENTS)]
        try:
            wait_for(lambda: (count_requests(old) > 5 * CLIENTS).all(), "requests of all clients")
            ensemble.apply(replicas=2)
            ensemble.has(2)
            ready = time.monotonic()
            (new,) = (pod for pod in ensemble.pods() if pod["metadata"]["uid"] != old["metadata"]["uid"])
            wait_for(has_its_share, "a share of the requests on the new replica", 120)
        finally:
            done.set()
    for client in clients:
        client.result()
