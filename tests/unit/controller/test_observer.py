import asyncio
import socket

import aiohttp
import pytest
from aiohttp import web

from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.resources import PODS
from ensemble_operator.controller.status.conditions import RuntimeStats
from ensemble_operator.controller.status.observer import PodObserver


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
    """A runtime's two documents, over HTTP."""

    def __init__(self, host="127.0.0.1"):
        self.rows, self.asked, self.host, self.more = 0, [], host, {}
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
        self.asked.append("devices")
        return web.json_response([{"name": "gpu0", "kind": "GPU", "type": "T4", "uuid": "GPU-1"}, {"name": "cpu0"}])

    async def stats(self, request):
        self.asked.append("stats")
        entry = {"inference_count": self.rows, "stages": self.stages} | self.more
        return web.json_response({"model_stats": [entry]})


async def look(observer, times, between):
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=5)) as session:
        for _ in range(times):
            await observer.poll_all(session)
            await between()


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_it_tells_the_gpu_behind_each_slot_and_the_rows_that_were_served(address):
    if address == "::1" and not socket.has_dualstack_ipv6():
        pytest.skip("a kernel without IPv6")
    told = []

    async def snapshot():
        async with Runtime(address) as runtime:
            cache, one = ObjectCache(), pod("one")
            one["status"]["podIP"] = address
            cache.observe(PODS, one)

            async def serve():
                runtime.rows += 1000
                await asyncio.sleep(0.05)

            await look(PodObserver(cache, lambda *seen: told.append(seen), runtime.port), 2, serve)
            assert runtime.asked == ["devices", "stats", "stats"], "devices do not change while a pod lives"

    asyncio.run(snapshot())
    (_, first), (owner, second) = told
    assert owner == "owner" and second.uuids == {("one", "gpu0"): "GPU-1"}
    assert first.rate is None and 0 < second.rate <= 1000 / 0.05


def test_it_tells_of_a_cascade_that_has_widened_its_thresholds():
    told = []

    async def snapshot():
        cache = ObjectCache()
        cache.observe(PODS, pod("one"))
        async with Runtime() as runtime:

            async def drift():
                runtime.more = {"cascade": {"widened": 0.25 if runtime.more else 0.0}}

            await look(PodObserver(cache, lambda _, seen: told.append(seen.drifted), runtime.port), 3, drift)

    asyncio.run(snapshot())
    assert told == [False, False, True]


def test_what_no_pod_tells_any_more_is_not_told_either():
    told = []

    async def snapshot():
        cache = ObjectCache()
        cache.observe(PODS, pod("one"))
        async with Runtime() as runtime:
            observer = PodObserver(cache, lambda _, seen: told.append(seen), runtime.port)

            async def serve():
                runtime.rows += 1000
                await asyncio.sleep(0.05)

            await look(observer, 2, serve)
        await look(observer, 1, lambda: asyncio.sleep(0))
        cache.forget(PODS, pod("one"))
        await look(observer, 2, lambda: asyncio.sleep(0))

    asyncio.run(snapshot())
    uuids = {("one", "gpu0"): "GPU-1"}
    assert told[1].rate > 0 and told[2:] == [RuntimeStats(uuids), RuntimeStats()]


@pytest.mark.parametrize("ready", ["True", "False"])
def test_who_does_not_answer_or_is_not_ready_is_left_alone(ready):
    told = []

    async def snapshot():
        cache = ObjectCache()
        cache.observe(PODS, pod("one", ready))
        with socket.socket() as closed:  # bound but not listening, so connections are refused
            closed.bind(("127.0.0.1", 0))
            await look(
                PodObserver(cache, lambda *seen: told.append(seen), closed.getsockname()[1]),
                3,
                lambda: asyncio.sleep(0),
            )

    asyncio.run(snapshot())
    assert told == []


def test_it_tells_how_many_rows_come_to_each_stage_of_a_cascade():
    told = []

    async def snapshot():
        async with Runtime() as runtime:
            cache = ObjectCache()
            cache.observe(PODS, pod("one"))
            counts = iter([(900_000, 90_000), (1_000_000, 110_000)])

            async def serve():
                runtime.stages = [{"members": ["a"], "inference_count": n} for n in next(counts, (0, 0))]

            await serve()
            await look(PodObserver(cache, lambda _, seen: told.append(seen.reached), runtime.port), 2, serve)

    asyncio.run(snapshot())
    assert told == [(), (1.0, 0.2)], "what came before it looked first may be long ago"
