import asyncio

import pytest

from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import INVALID, KubeError
from ensemble_operator.controller.kube.resources import PODS, SERVICES
from ensemble_operator.controller.kube.writer import ObjectWriter

TERMINATING = {"name": "p", "namespace": "n", "uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z"}


class FakeClient:
    def __init__(self, answer):
        self.answer = answer

    async def delete(self, *_, **__):
        return self.answer


@pytest.mark.parametrize(
    ("answer", "there"),
    [
        pytest.param(
            {"metadata": TERMINATING | {"resourceVersion": "2"}, "said": "it leaves"}, "it leaves", id="takes time"
        ),
        pytest.param({"metadata": TERMINATING}, None, id="was on its way, and is gone at once"),
        pytest.param({"kind": "Status"}, None, id="gone"),
        pytest.param(None, None, id="was gone before"),
    ],
)
def test_delete_response_updates_the_cache(answer, there):
    cache = ObjectCache(lambda _, body: body["said"])
    cache.observe(PODS, {"metadata": TERMINATING | {"resourceVersion": "1"}, "said": "it is here"})
    writer = ObjectWriter(FakeClient(answer), cache, lambda: None)

    asyncio.run(writer.delete(PODS, "n", "p", "u"))

    assert cache.all(PODS).get(("n", "p")) == there


SERVICE = {"kind": "Service", "metadata": {"name": "digits", "namespace": "n", "uid": "s", "ownerReferences": []}}
PLACE = SERVICES, "n", "digits"


def service(version, role, *managers):
    """Return a Service with these field managers, as the API server would."""
    fields = {"f:spec": {"f:selector": {}}}
    written = [{"manager": manager, "operation": "Update", "fieldsV1": fields} for manager in managers]
    meta = SERVICE["metadata"] | {"resourceVersion": str(version), "managedFields": written}
    return SERVICE | {"metadata": meta, "spec": {"selector": {"role": role}}}


def is_edited(writer, cache):
    return writer.is_edited(PLACE, cache.get(*PLACE).record)


@pytest.mark.parametrize("meanwhile", [[], [(1, "head")], [(1, "head"), (2, "edited")], [(2, "edited")]])
def test_edit_is_detected_in_any_event_order(meanwhile):
    cache = ObjectCache()

    class Server:
        async def find_by_name(self, *_):
            return None

        async def apply(self, body):
            for event in meanwhile:
                cache.observe(SERVICES, service(*event))
            return service(1, "head")

    writer = ObjectWriter(Server(), cache, lambda: None)

    asyncio.run(writer.apply(SERVICE))

    assert is_edited(writer, cache) == ((2, "edited") in meanwhile)
    cache.observe(SERVICES, service(2, "edited"))
    assert is_edited(writer, cache)


@pytest.mark.parametrize(("managers", "edited"), [((), False), (("ensemble-operator",), False), (("kubectl",), True)])
def test_edit_before_a_restart_is_detected(managers, edited):
    cache = ObjectCache()
    cache.observe(SERVICES, service(1, "head", *managers))
    writer = ObjectWriter(None, cache, lambda: None)

    assert is_edited(writer, cache) == edited
    assert is_edited(writer, cache) == edited

    cache.observe(SERVICES, service(2, "edited", *managers))
    assert is_edited(writer, cache)


def test_port_that_is_added_during_a_repair_is_removed_too():
    http = {"name": "http", "port": 8000}
    desired = service(1, "head") | {"spec": {"ports": [http]}}

    class Client:
        def __init__(self):
            self.ports = [http | {"port": 80}]
            self.later_edits = [{"name": "more", "port": 80}]

        async def apply(self, body):
            if http not in self.ports:
                raise KubeError("duplicate port name", INVALID)
            if self.later_edits:
                self.ports.append(self.later_edits.pop())
            return body | {"spec": {"ports": self.ports}}

        async def patch(self, resource, namespace, name, uid, patch):
            self.ports = list(patch["spec"]["ports"])
            return desired | patch

    cache = ObjectCache()
    cache.observe(SERVICES, desired)
    client = Client()

    asyncio.run(ObjectWriter(client, cache, lambda: None).apply(desired))

    assert client.ports == [http]
