"""A real Prometheus scrapes the operator, and evaluates the chart's rules and the queries of the fleet dashboard."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.testbed.add_ons import Prometheus, run_prometheus
from support.testbed.helm import Helm
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import A100, Operator, Space
from support.testbed.processes import wait_for
from support.testbed.reported_load import report_load

pytestmark = pytest.mark.timeout(300)
DASHBOARD = Path(__file__).parents[2] / "charts" / "ensembles" / "files" / "dashboards" / "fleet.json"
LABELS = {"pool": "priced"}
NODES = (gpu_node("usage-a100", count=2, labels=LABELS),)
SETTINGS = {"static_inventory": "prices", "static_namespace": "default"}
GPU_PRICE = 3.6
RATE = 100.0


@pytest.fixture(autouse=True, scope="module")
def prices(kwok: Kwok) -> Iterator[None]:
    shape = {"gpus": {"type": A100, "count": 2, "memoryMib": 40960}, "cores": 64, "memoryMib": 65536}
    pool = {"name": "priced", "labels": LABELS, "price": 2 * GPU_PRICE, "maxNodes": 1, **shape}
    metadata = {"name": "prices", "namespace": "default", "labels": {"app.kubernetes.io/part-of": "ensembles"}}
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"pools.yaml": json.dumps([pool])}}
    kwok.plane.admin.apply(body)
    yield
    kwok.plane.admin.delete(kwok.plane.admin.path(body))


def wait_for_value(server: Prometheus, query: str, expected: float) -> None:
    """Wait until the ensemble `busy` has about this value. The operator measures rates with its own clock."""
    try:
        wait_for(lambda: server.query(query) == {"busy": pytest.approx(expected, rel=0.05)}, query)
    except TimeoutError as error:
        error.add_note(f"got {server.query(query)}, expected {expected}")
        raise


def test_prometheus_computes_idle_gpus_and_cost(
    space: Space, operator: Operator, helm: Helm, prometheus: Path, tmp_path: Path
) -> None:
    objects = helm.template({"metrics": {"prometheusRule": {"enabled": True}}})
    (rules,) = (body["spec"] for body in objects if body["kind"] == "PrometheusRule")
    scaling = {"objective": {"p99Ms": 200}, "autoscaling": {"maxDevices": 1, "scaleToZero": True}}
    with report_load(RATE) as load:
        space.apply("asleep", {"a": 1.0}, replicas=0, **scaling)
        space.apply("busy", {"a": 1.0}, serving={"metricsPort": load.port}, **scaling)
        space.wait("asleep", "UpToDate")
        space.wait("busy", "UpToDate")
        load.redirect_pods(space, "busy")
        capacity = space.status("busy")["rate"]
        idle_gpus = 1 - RATE / capacity
        # Otherwise the cost would include the time before the first poll, which depends on this machine.
        wait_for(lambda: any("observed_rate" in name for name in operator.metrics()), "the first rate")

        with run_prometheus(prometheus, tmp_path, operator.find_port("metrics"), rules) as server:
            wait_for_value(server, f'ensembles_operator_ensemble_devices{{type="{A100}", kind="GPU"}}', 1)
            wait_for_value(server, "ensembles_operator_ensemble_hourly_price", GPU_PRICE)
            wait_for_value(server, "ensembles_operator_ensemble_capacity", capacity)
            wait_for_value(server, "ensembles_operator_ensemble_observed_rate", RATE)
            wait_for_value(server, "ensemble_type:idle_gpus:max", idle_gpus)
            wait_for_value(server, "ensemble:cost_per_million_rows:ratio1h", GPU_PRICE / (3600 * RATE) * 1e6)

            # The hourly sum samples each full minute. Prometheus carries the last value forward for five minutes, so
            # a query for a later time needs no wait.
            loaded = {rule["name"]: rule for group in server.get("rules")["groups"] for rule in group["rules"]}
            hourly_sum = loaded["ensemble_type:idle_gpu_hours:sum1h"]["query"]
            next_minute = (time.time() // 60 + 1) * 60
            before, after = (server.query(hourly_sum, time=next_minute + seconds)["busy"] for seconds in (1, 121))
            assert after - before == pytest.approx(idle_gpus * 2 / 60, rel=0.05)

            assert not [name for name, rule in loaded.items() if rule["health"] == "err"]
            assert not server.query('ALERTS{ensemble="asleep"}'), "no alert is even pending"
            for panel in json.loads(DASHBOARD.read_text())["panels"]:
                query = panel["targets"][0]["expr"].replace("ensemble_type:idle_gpu_hours:sum1h", hourly_sum)
                assert server.query(query, time=next_minute + 1), panel["title"]
