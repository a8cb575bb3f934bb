from hypothesis import given
from hypothesis import strategies as st

from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.resources import NODES, SERVICES


def read(_, body):
    return body.get("said")


def make_object(name, uid, version, said="x"):
    return {"metadata": {"namespace": "n", "name": name, "uid": uid, "resourceVersion": str(version)}, "said": said}


def test_only_record_changes_are_reported():
    cache = ObjectCache(read)

    assert cache.observe(SERVICES, make_object("a", "1", 1))
    assert not cache.observe(SERVICES, make_object("a", "1", 2)), "a heartbeat"
    assert cache.observe(SERVICES, make_object("a", "1", 3, "y"))
    assert cache.observe(SERVICES, make_object("a", "2", 4, "y")), "another object of the same name"
    assert cache.all(SERVICES) == {("n", "a"): "y"}


def test_irrelevant_object_is_not_reported():
    cache = ObjectCache(read)

    assert not cache.observe(SERVICES, make_object("a", "1", 1, None))
    assert cache.all(SERVICES) == {}
    assert not cache.forget(SERVICES, make_object("a", "1", 2, None))


def test_late_event_does_not_restore_a_deleted_object():
    cache = ObjectCache(read)
    cache.observe(SERVICES, make_object("a", "1", 1))
    cache.forget(SERVICES, make_object("a", "1", 2))

    assert not cache.observe(SERVICES, make_object("a", "1", 1))
    assert not cache.replace(SERVICES, [make_object("a", "1", 1)], 1)
    assert cache.all(SERVICES) == {}


def test_object_that_regains_a_watched_label_is_cached_again():
    cache = ObjectCache(read)
    cache.observe(SERVICES, make_object("a", "1", 1))
    cache.forget(SERVICES, make_object("a", "1", 2))

    assert cache.observe(SERVICES, make_object("a", "1", 3))
    assert not cache.forget(SERVICES, make_object("a", "1", 2)), "the same event, late"
    assert cache.all(SERVICES) == {("n", "a"): "x"}


def test_list_removes_absent_objects_but_keeps_newer_ones():
    cache = ObjectCache(read)
    cache.observe(SERVICES, make_object("old", "1", 3))
    cache.observe(SERVICES, make_object("young", "2", 9))

    assert cache.replace(SERVICES, [], 5)
    assert set(cache.all(SERVICES)) == {("n", "young")}


def test_deletion_of_another_uid_is_ignored():
    cache = ObjectCache(read)
    cache.observe(SERVICES, make_object("a", "2", 5))

    assert not cache.forget(SERVICES, make_object("a", "1", 4))
    assert cache.all(SERVICES) == {("n", "a"): "x"}


@given(st.permutations(range(6)), st.integers(0, 6))
def test_result_is_independent_of_event_order(order, listed_at):
    """One object is created, updated four times and deleted, with one list in between."""
    events = [("seen", version) for version in range(1, 6)] + [("gone", 6)]
    cache = ObjectCache(read)
    for place, i in enumerate(order):
        if place == listed_at:
            cache.replace(SERVICES, [make_object("a", "1", 3, "3")], 3)
        kind, version = events[i]
        body = make_object("a", "1", version, str(version))
        cache.observe(SERVICES, body) if kind == "seen" else cache.forget(SERVICES, body)

    assert cache.all(SERVICES) == {}


def test_malformed_object_is_skipped(caplog):
    def node(name, cpu):
        return {
            "metadata": {"name": name, "uid": name, "resourceVersion": "1"},
            "status": {"allocatable": {"cpu": cpu}},
        }

    cache = ObjectCache()

    assert cache.replace(NODES, [node("odd", "1.2.3"), node("good", "2")], 2)
    assert list(cache.all(NODES)) == [("", "good")] and "Node odd" in caplog.text
