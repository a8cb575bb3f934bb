import asyncio
import socket
from itertools import accumulate
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web

from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.resources import PODS
from ensemble_operator.controller.status import observer as observer_module
from ensemble_operator.controller.status.conditions import RuntimeStats
from ensemble_operator.controller.status.observer import PodObserver, damp_rate


def pod(name, ready="True"):
    labels = {
        "app.kubernetes.io/managed-by": "ensemble-operator",
        "app.kubernetes.io/component": "shard",
        "ensembles.dev/ensemble": "digits",
        "ensembles.dev/role": "head",
    }
    owner = {"uid": "owner", "controller": True}
    metadata = {"name": name, "namespace": "n", "uid": name, "resourceVersion": "1", "creationTimestamp": "t"}
    return {
        "metadata": metadata | {"labels": labels, "ownerReferences": [owner]},
        "spec": {"nodeName": "x"},
        "status": {"podIP": "127.0.0.1", "phase": "Running", "conditions": [{"type": "Ready", "status": ready}]},
    }


class Runtime:
    """A fake runtime that serves the devices and statistics endpoints."""

    def __init__(self, host="127.0.0.1"):
        self.rows, self.requests, self.host, self.more = 0, [], host, {}
        self.stages = []

    async def __aenter__(self):
        app = web.Application()
        app.add_routes([web.get("/v2/ensemble/devices", self.devices), web.get("/v2/models/digits/stats", self.stats)])
        self.runner = web.AppRunner(app)
        await self.runner.setup()
        await web.TCPSite(self.runner, self.host, 0).start()
        self.port = self.runner.addresses[0][1]
        return self

    async def __aexit__(self, *_):
        await self.runner.cleanup()

    async def devices(self, request):
        self.requests.append("devices")
        return web.json_response([{"name": "gpu0", "kind": "GPU", "type": "T4", "uuid": "GPU-1"}, {"name": "cpu0"}])

    async def stats(self, request):
        self.requests.append("stats")
        entry = {"inference_count": self.rows, "stages": self.stages} | self.more
        return web.json_response({"model_stats": [entry]})


@pytest.fixture
def clock(monkeypatch):
    """The observer's clock, which advances only when a test changes `now`."""
    clock = SimpleNamespace(now=1000.0)
    monkeypatch.setattr(observer_module, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


async def poll(observer, times, between):
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=60)) as session:
        for _ in range(times):
            await observer.poll_all(session)
            await between()


def test_published_rate_ignores_noise_but_follows_drift():
    rates = [None, 100, 108, 92, 110, 120, 0, 1, None, 1]
    assert list(accumulate(rates, damp_rate)) == [None, 100, 100, 100, 100, 120, 0, 1, None, 1]


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_gpu_uuids_and_rate_are_published(address, clock):
    if address == "::1" and not socket.has_dualstack_ipv6():
        pytest.skip("a kernel without IPv6")
    published = []

    async def scenario():
        async with Runtime(address) as runtime:
            cache, one = ObjectCache(), pod("one")
            one["status"]["podIP"] = address
            cache.observe(PODS, one)

            async def serve():
                runtime.rows += 1000
                clock.now += 2

            await poll(PodObserver(cache, lambda *seen: published.append(seen), runtime.port), 2, serve)
            assert runtime.requests == ["devices", "stats", "stats"], "devices do not change while a pod lives"

    asyncio.run(scenario())
    (_, first), (owner, second) = published
    assert owner == "owner" and second.uuids == {("one", "gpu0"): "GPU-1"}
    assert first.rate is None and second.rate == 500


@pytest.mark.parametrize("role", ["head", "remote"])
def test_engines_are_published(role):
    published = []

    async def scenario():
        cache, one = ObjectCache(), pod("one")
        one["metadata"]["labels"]["ensembles.dev/role"] = role
        cache.observe(PODS, one)
        async with Runtime() as runtime:
            cell = {"name": "a@gpu0", "engines": ["reference"], "demoted_engines": ["onnx.stream.eager"]}
            runtime.more = {"cells": [cell, {"name": "old@gpu0"}]}
            observer = PodObserver(cache, lambda _, seen: published.append(seen.engines), runtime.port)
            await poll(observer, 1, lambda: asyncio.sleep(0))

    asyncio.run(scenario())
    assert published == [{("one", "a@gpu0"): {"engines": ["reference"], "demotedEngines": ["onnx.stream.eager"]}}]


@pytest.mark.parametrize(
    ("calls", "fields"),
    [
        ({"engine": 990, "sample": 10}, {"acceleratedPercent": 100}),
        ({"cell": 68, "sample": 2, "domain": 30}, {"acceleratedPercent": 70, "ownMethodReason": "domain"}),
    ],
)
def test_share_of_accelerated_calls_is_published_for_each_cell(calls, fields):
    published = []

    async def scenario():
        cache = ObjectCache()
        cache.observe(PODS, pod("one"))
        async with Runtime() as runtime:
            runtime.more = {"cells": [{"name": "a@cpu0"}, {"name": "b@cpu0"}], "calls": {"a": calls, "SVC": calls}}
            observer = PodObserver(cache, lambda _, seen: published.append(seen.engines), runtime.port)
            await poll(observer, 1, lambda: asyncio.sleep(0))

    asyncio.run(scenario())
    assert published == [{("one", "a@cpu0"): fields, ("one", "@cpu0"): {"estimators": [{"name": "SVC", **fields}]}}]


def test_version_mismatches_are_published_once_and_truncated():
    published = []

    async def scenario():
        cache = ObjectCache()
        for name in ("one", "two"):
            cache.observe(PODS, pod(name))
        async with Runtime() as runtime:
            observer = PodObserver(cache, lambda _, seen: published.append(seen.version_mismatch), runtime.port)
            for mismatches in (["a: old", "b: older"], ["x" * 5000], []):
                runtime.more = {"version_mismatches": mismatches}
                await poll(observer, 1, lambda: asyncio.sleep(0))

    asyncio.run(scenario())
    assert published == ["a: old; b: older", "x" * 800, ""]


def test_only_well_formed_decisions_are_published():
    published = []
    valid = {"a" * 64: "trees.cpu.onnxruntime,trees.cpu.bitmask"}

    async def scenario():
        cache = ObjectCache()
        cache.observe(PODS, pod("one"))
        async with Runtime() as runtime:
            invalid = {"short": "reference", "b" * 64: "$(SECRET)", "c" * 64: 1, "d" * 64: "x" * 1000}
            cells = [{"name": "a@cpu0", "decisions": valid | invalid}, {"name": "b@cpu0", "decisions": [1]}]
            runtime.more = {"cells": cells}
            observer = PodObserver(cache, lambda _, seen: published.append(seen.decisions), runtime.port)
            await poll(observer, 1, lambda: asyncio.sleep(0))

    asyncio.run(scenario())
    assert published == [valid]


def test_widened_cascade_is_reported_as_drifted():
    published = []

    async def scenario():
        cache = ObjectCache()
        cache.observe(PODS, pod("one"))
        async with Runtime() as runtime:

            async def drift():
                runtime.more = {"cascade": {"widened": 0.25 if runtime.more else 0.0}}

            await poll(PodObserver(cache, lambda _, seen: published.append(seen.drifted), runtime.port), 3, drift)

    asyncio.run(scenario())
    assert published == [False, False, True]


def test_worker_that_has_stopped_merging_is_reported():
    published = []

    async def scenario():
        cache = ObjectCache()
        cache.observe(PODS, pod("one"))
        async with Runtime() as runtime:

            async def stop_merging():
                runtime.more = {"transform_workers": [{"merging_stopped": bool(runtime.more)}]}

            await poll(PodObserver(cache, lambda _, seen: published.append(seen), runtime.port), 3, stop_merging)

    asyncio.run(scenario())
    assert [seen.has_stopped_merging for seen in published] == [False, False, True]


def test_stats_are_cleared_when_the_pod_is_gone(clock):
    published = []

    async def scenario():
        cache = ObjectCache()
        cache.observe(PODS, pod("one"))
        async with Runtime() as runtime:
            observer = PodObserver(cache, lambda _, seen: published.append(seen), runtime.port)

            async def serve():
                runtime.rows += 1000
                clock.now += 2

            await poll(observer, 2, serve)
        await poll(observer, 1, lambda: asyncio.sleep(0))
        cache.forget(PODS, pod("one"))
        await poll(observer, 2, lambda: asyncio.sleep(0))

    asyncio.run(scenario())
    uuids = {("one", "gpu0"): "GPU-1"}
    assert published[1].rate > 0 and published[2:] == [RuntimeStats(uuids), RuntimeStats()]


@pytest.mark.parametrize("ready", ["True", "False"])
def test_unreachable_or_unready_pod_publishes_nothing(ready):
    published = []

    async def scenario():
        cache = ObjectCache()
        cache.observe(PODS, pod("one", ready))
        with socket.socket() as closed:  # bound but not listening, so connections are refused
            closed.bind(("127.0.0.1", 0))
            await poll(
                PodObserver(cache, lambda *seen: published.append(seen), closed.getsockname()[1]),
                3,
                lambda: asyncio.sleep(0),
            )

    asyncio.run(scenario())
    assert published == []


def test_stage_ratios_are_published():
    published = []

    async def scenario():
        async with Runtime() as runtime:
            cache = ObjectCache()
            cache.observe(PODS, pod("one"))
            counts = iter([(900_000, 90_000), (1_000_000, 110_000)])

            async def serve():
                runtime.stages = [{"members": ["a"], "inference_count": n} for n in next(counts, (0, 0))]

            await serve()
            await poll(PodObserver(cache, lambda _, seen: published.append(seen.reached), runtime.port), 2, serve)

    asyncio.run(scenario())
    assert published == [(), (1.0, 0.2)], "what came before it looked first may be long ago"
