import asyncio

import pytest
from aiohttp import web
from kubernetes.aio.client import ApiClient, Configuration

from ensemble_operator.controller.kube.client import KubeClient, KubeError, retry_until_available
from ensemble_operator.controller.kube.resources import PODS
from ensemble_operator.controller.kube.watch import kopf_settings

POD = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "n"}}


class Server:
    """An API server that returns the given responses in order, and repeats the last."""

    def __init__(self, *responses):
        self.responses, self.seen, self.counted = list(responses), [], []

    async def respond(self, request):
        self.seen.append((request.method, request.path_qs, await request.text()))
        status, body, headers = self.responses.pop(0) if len(self.responses) > 1 else self.responses[0]
        return web.json_response(body, status=status, headers=headers)

    def run(self, scenario):
        async def run_server():
            app = web.Application()
            app.router.add_route("*", "/{path:.*}", self.respond)
            runner = web.AppRunner(app)
            await runner.setup()
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            configuration = Configuration(host=f"http://127.0.0.1:{runner.addresses[0][1]}")
            try:
                async with ApiClient(configuration) as client:
                    return await scenario(KubeClient(client, lambda *attempt: self.counted.append(attempt)))
            finally:
                await runner.cleanup()

        return asyncio.run(run_server())


def error_response(status, message="on purpose", **headers):
    return status, {"message": message}, headers


def list_response(names, more=None):
    metadata = {"resourceVersion": "7"} | ({"continue": more} if more else {})
    return 200, {"items": [{"metadata": {"name": n}} for n in names], "metadata": metadata}, {}


@pytest.mark.parametrize("busy", [429, 500, 503, 409])
def test_apply_is_retried_on_transient_errors(busy):
    server = Server(error_response(busy), error_response(busy), (201, POD, {}))

    assert server.run(lambda kube: kube.apply(POD)) == POD
    assert [status for _, _, status in server.counted] == [busy, busy, 201]
    method, path, _ = server.seen[0]
    assert method == "PATCH" and path == "/api/v1/namespaces/n/pods/p?fieldManager=ensemble-operator&force=true"


def test_permanent_error_is_raised_without_retry():
    server = Server(error_response(422, "spec.containers: required"))

    with pytest.raises(KubeError, match=r"spec\.containers: required") as caught:
        server.run(lambda kube: kube.apply(POD))
    assert caught.value.status == 422 and len(server.seen) == 1


def test_retry_after_is_respected():
    server = Server(error_response(429, **{"Retry-After": "1"}), (200, POD, {}))

    async def timed(kube):
        loop = asyncio.get_running_loop()
        before = loop.time()
        await kube.apply(POD)
        return loop.time() - before

    assert server.run(timed) >= 1


def test_list_paginates_and_restarts_on_expiry():
    server = Server(
        list_response("ab", more="x"), error_response(410, "expired"), list_response("ab", more="y"), list_response("c")
    )
    found = server.run(lambda kube: kube.list(PODS, namespace="n", selector="a=b"))

    assert [item["metadata"]["name"] for item in found.items] == ["a", "b", "c"] and found.version == 7
    assert "labelSelector=a%3Db" in server.seen[0][1] and "continue=y" in server.seen[-1][1]


def test_delete_ignores_missing_or_recreated_object():
    assert Server(error_response(404)).run(lambda kube: kube.delete(PODS, "n", "p", "uid")) is None
    other = Server(error_response(409, "uid"))
    assert other.run(lambda kube: kube.delete(PODS, "n", "p", "uid")) is None
    assert len(other.seen) == 1 and '"uid": "uid"' in other.seen[0][2]


@pytest.mark.parametrize("immediately", [False, True])
def test_immediate_delete_has_no_grace_period(immediately):
    server = Server((200, POD, {}))
    server.run(lambda kube: kube.delete(PODS, "n", "p", "uid", immediately=immediately))

    assert ('"gracePeriodSeconds": 0' in server.seen[0][2]) == immediately


def test_status_is_not_written_to_a_recreated_object():
    body = {"kind": "Pod", "metadata": {"name": "p", "namespace": "n", "uid": "old"}, "status": {}}
    server = Server(error_response(409, "uid"))

    assert server.run(lambda kube: kube.apply_status(body)) is None
    assert len(server.seen) == 1 and server.seen[0][1].startswith("/api/v1/namespaces/n/pods/p/status?")


def test_retry_until_available_raises_only_permanent_errors():
    responses = [KubeError("away", 0), KubeError("busy", 429), KubeError("starts", 503), "here"]

    async def ask():
        respond = responses.pop(0)
        if isinstance(respond, KubeError):
            raise respond
        return respond

    assert asyncio.run(retry_until_available(ask, 0.0)) == "here"
    responses[:] = [KubeError("no", 403)]
    with pytest.raises(KubeError, match="no"):
        asyncio.run(retry_until_available(ask, 0.0))


def test_watch_backoff_is_infinite():
    for _ in range(2):
        pauses = iter(kopf_settings({}).networking.error_backoffs)
        found = [next(pauses) for _ in range(1000)]
        assert found[0] < 1 and set(found[20:]) == {30.0}


def test_only_leases_are_written_without_leadership():
    server = Server((200, POD, {}))
    lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "l", "namespace": "n"}}

    async def scenario(kube):
        kube.may_write = lambda: False
        for write in (kube.apply(POD), kube.delete(PODS, "n", "p", "u"), kube.apply_status(POD), kube.create(POD)):
            with pytest.raises(KubeError, match="Lease") as refused:
                await write
            assert refused.value.is_transient
        await kube.apply(lease)
        await kube.find_by_name(PODS, "n", "p")

    server.run(scenario)
    assert [method for method, *_ in server.seen] == ["PATCH", "GET"]
