"""A saved web app has real threads, and as much time as under its own server."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import yaml

from support.saving import sum_metric
from support.testbed.processes import wait_for
from support.web_apps import BODIES, copy_with_settings, serve_saved_app

pytestmark = pytest.mark.timeout(900)

THREADS = 4


def test_report_states_the_choice_and_the_alternative(service):
    kind = {"flask": "1 thread", "fastapi": "an event loop"}[service.framework]
    assert f"a replica has 1 worker with {kind}, as gunicorn and uvicorn have by default" in service.report
    assert "`--workers auto` would" in service.report


def test_threads_run_at_once_and_share_the_batches_of_a_cell(service, tmp_path):
    members = yaml.safe_load((service.folder / "ensemble.yaml").read_text())["spec"]["members"]
    members = [member | {"batchSizes": [THREADS]} for member in members]
    settings = {"members": members, "devices": {"cpuCoresPerDevice": 2}, "serving": {"batchDelayMs": 200}}
    folder = copy_with_settings(service.folder, tmp_path, app={"threads": THREADS}, disableEngines=True, **settings)

    with serve_saved_app(folder) as server, ThreadPoolExecutor(2 * THREADS) as clients:
        meetings = list(clients.map(lambda _: server.get(f"/meet?count={THREADS}"), range(THREADS)))
        expected = [server.post("/predict", json=body).json() for body in BODIES[:THREADS]]
        served = list(clients.map(lambda body: server.post("/predict", json=body).json(), BODIES[:THREADS] * 10))
        stream = server.get("/stream?count=3&size=1500000")
        rows = sum_metric(server.metrics_url, "ensemble_cell_rows_total")
        batches = sum_metric(server.metrics_url, "ensemble_inference_exec_count_total")

    assert all(meetings)
    if service.framework == "flask":
        assert meetings[0].json() == {"threads": THREADS, "multithread": True}
    assert served == expected * 10
    assert len({result["risk"] for result in expected}) == THREADS
    assert rows > 1.5 * batches
    assert len(stream.content) == 4_500_000


@pytest.mark.parametrize("service", ["flask"], indirect=True)
def test_worker_is_busy_until_its_response_is_closed(service, tmp_path):
    folder = copy_with_settings(service.folder, tmp_path, app={"workers": 2, "drainMs": 0}, disableEngines=True)
    with serve_saved_app(folder) as server:
        busy = server.get(f"/after?seconds=8&mark={tmp_path}/closed").json()
        others = {server.get(f"/after?seconds=0&mark={tmp_path}/other").json() for _ in range(5)}
        assert not (tmp_path / "closed").exists(), "a request has waited beside an idle worker"
    assert busy not in others


def test_stop_waits_for_a_long_request_and_for_the_work_after_a_response(service, tmp_path):
    """Saved functions get 10 s for a request, and then 4 s for their tasks."""
    folder = copy_with_settings(service.folder, tmp_path, app={"threads": 2}, disableEngines=True)
    with ThreadPoolExecutor(1) as client:
        with serve_saved_app(folder) as server:
            assert server.get(f"/after?seconds=17&mark={tmp_path}/done").ok
            request = client.submit(server.get, "/sleep?seconds=12")
            wait_for(lambda: sum_metric(server.metrics_url, "ensemble_transform_items_total") == 2, "the request")
        assert request.result().text == "slept"
    assert (tmp_path / "done").exists()


@pytest.mark.slow
def test_request_in_a_thread_or_on_an_event_loop_outlasts_the_timeout_of_a_sync_worker(service, tmp_path):
    folder = copy_with_settings(service.folder, tmp_path, app={"threads": 2}, disableEngines=True)
    with serve_saved_app(folder) as server:
        assert server.get("/sleep?seconds=33").text == "slept"
