import asyncio

import pytest

from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.resources import PODS, SERVICES
from ensemble_operator.controller.kube.writer import ObjectWriter

LEAVES = {"name": "p", "namespace": "n", "uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z"}


class Answers:
    def __init__(self, answer):
        self.answer = answer

    async def delete(self, *_, **__):
        return self.answer


@pytest.mark.parametrize(
    ("answer", "there"),
    [
        pytest.param(
            {"metadata": LEAVES | {"resourceVersion": "2"}, "said": "it leaves"}, "it leaves", id="takes time"
        ),
        pytest.param({"metadata": LEAVES}, None, id="was on its way, and is gone at once"),
        pytest.param({"kind": "Status"}, None, id="gone"),
        pytest.param(None, None, id="was gone before"),
    ],
)
def test_what_the_answer_to_a_deletion_says_is_known_at_once(answer, there):
    cache = ObjectCache(lambda _, body: body["said"])
    cache.observe(PODS, {"metadata": LEAVES | {"resourceVersion": "1"}, "said": "it is here"})
    writer = ObjectWriter(Answers(answer), cache, lambda: None)

    asyncio.run(writer.delete(PODS, "n", "p", "u"))

    assert cache.all(PODS).get(("n", "p")) == there


SERVICE = {"kind": "Service", "metadata": {"name": "digits", "namespace": "n", "uid": "s", "ownerReferences": []}}
PLACE = SERVICES, "n", "digits"


def service(version, role, *managers):
    """A Service as the API server gives it, written to by these managers."""
    fields = {"f:spec": {"f:selector": {}}}
    written = [{"manager": manager, "operation": "Update", "fieldsV1": fields} for manager in managers]
    meta = SERVICE["metadata"] | {"resourceVersion": str(version), "managedFields": written}
    return SERVICE | {"metadata": meta, "spec": {"selector": {"role": role}}}


def is_edited(writer, cache):
    return writer.is_edited(PLACE, cache.get(*PLACE).record)


@pytest.mark.parametrize("meanwhile", [[], [(1, "head")], [(1, "head"), (2, "nobody")], [(2, "nobody")]])
def test_an_edit_is_noticed_whenever_the_watch_tells_of_it(meanwhile):
    cache = ObjectCache()

    class Server:
        async def find_by_name(self, *_):
            return None

        async def apply(self, body):
            for told in meanwhile:
                cache.observe(SERVICES, service(*told))
            return service(1, "head")

    writer = ObjectWriter(Server(), cache, lambda: None)

    asyncio.run(writer.apply(SERVICE))

    assert is_edited(writer, cache) == ((2, "nobody") in meanwhile)
    cache.observe(SERVICES, service(2, "nobody"))
    assert is_edited(writer, cache)


@pytest.mark.parametrize(("managers", "edited"), [((), False), (("ensemble-operator",), False), (("kubectl",), True)])
def test_an_operator_that_starts_notices_what_was_edited_before(managers, edited):
    cache = ObjectCache()
    cache.observe(SERVICES, service(1, "head", *managers))
    writer = ObjectWriter(None, cache, lambda: None)

    assert is_edited(writer, cache) == edited
    assert is_edited(writer, cache) == edited

    cache.observe(SERVICES, service(2, "nobody", *managers))
    assert is_edited(writer, cache)
