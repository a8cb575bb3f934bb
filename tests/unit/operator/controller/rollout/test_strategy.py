from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_operator.api.rollout import Strategy
from ensemble_operator.controller.rollout.strategy import (
    DesiredPodSet,
    RolloutLimits,
    RunningPod,
    next_rollout_step,
    select_removals,
)

ROLLING, RECREATE, ON_DELETE = Strategy.ROLLING_UPDATE, Strategy.RECREATE, Strategy.ON_DELETE


def wanted(replica=0, plan="p", revision="r", devices=("g0",), shards=1):
    names = tuple(f"{revision}-{plan}-{replica}-{shard}" for shard in range(shards))
    return DesiredPodSet(replica, revision, plan, names, frozenset(("n", d) for d in devices))


def pods(want, **changes):
    return [
        replace(
            RunningPod(
                name, f"uid-{name}", want.replica, want.revision, want.plan, want.devices, i == 0, True, False, False
            ),
            **changes,
        )
        for i, name in enumerate(want.pods)
    ]


def removed(plan):
    return [removal.pod.name for removal in plan.delete]


def test_missing_pods_are_created():
    want = wanted(shards=2)

    assert next_rollout_step([want], [], ROLLING).create == want.pods


def test_desired_pods_are_left_unchanged():
    want = wanted()
    now = next_rollout_step([want], pods(want), ROLLING)

    assert (now.create, now.delete, now.serving, now.ready_replicas) == ((), (), "r", 1)


def test_only_the_lost_shard_is_recreated():
    want = wanted(shards=3)

    assert next_rollout_step([want], pods(want)[:2], ROLLING).create == (want.pods[2],)


def test_terminated_pod_is_deleted_then_recreated():
    want = wanted()
    first = next_rollout_step([want], pods(want, ended=True, ready=False), ROLLING)
    second = next_rollout_step([want], [], ROLLING)

    assert removed(first) == list(want.pods) and not first.create
    assert second.create == want.pods


def test_surge_deletes_old_pods_once_new_ones_are_ready():
    old, new = wanted(plan="a"), wanted(plan="b", revision="s", devices=("g1",))

    first = next_rollout_step([new], pods(old), ROLLING)
    second = next_rollout_step([new], pods(old) + pods(new, ready=False), ROLLING)
    third = next_rollout_step([new], pods(old) + pods(new), ROLLING)

    assert first.create == new.pods and not first.delete and first.serving == "r"
    assert not second.create and not second.delete and second.serving == "r"
    assert removed(third) == list(old.pods) and third.serving == "s"


def test_old_pods_are_deleted_first_if_devices_overlap():
    old, new = wanted(plan="a"), wanted(plan="b")

    first = next_rollout_step([new], pods(old), ROLLING)
    second = next_rollout_step([new], pods(old, deleting=True), ROLLING)
    third = next_rollout_step([new], [], ROLLING)

    assert removed(first) == list(old.pods) and not first.create
    assert not second.create and not second.delete
    assert third.create == new.pods


def test_pod_with_an_unhealthy_device_is_deleted_first():
    old, new = wanted(plan="a"), wanted(plan="b", devices=("g1",))

    assert removed(next_rollout_step([new], pods(old, unhealthy=True), ROLLING)) == list(old.pods)
    assert next_rollout_step([new], [], ROLLING).create == new.pods


def test_in_place_rollout_replaces_one_replica_at_a_time():
    old = [wanted(replica, "a", devices=(f"g{replica}",)) for replica in range(3)]
    new = [wanted(replica, "b", devices=(f"g{replica}",)) for replica in range(3)]
    running = [pod for want in old for pod in pods(want)]

    first = next_rollout_step(new, running, ROLLING)
    assert removed(first) == list(old[0].pods)

    loading = pods(new[0], ready=False) + running[1:]
    assert not next_rollout_step(new, loading, ROLLING).delete, "the first is not back yet"

    assert removed(next_rollout_step(new, pods(new[0]) + running[1:], ROLLING)) == list(old[1].pods)


def test_recreate_deletes_all_pods_first():
    old = [wanted(replica, "a", devices=(f"g{replica}",)) for replica in range(2)]
    new = [wanted(replica, "b", devices=(f"h{replica}",)) for replica in range(2)]
    now = next_rollout_step(new, [pod for want in old for pod in pods(want)], RECREATE)

    assert removed(now) == [name for want in old for name in want.pods] and not now.create


def test_on_delete_blocks_and_names_the_pod():
    old, new = wanted(plan="a"), wanted(plan="b")
    now = next_rollout_step([new], pods(old), ON_DELETE)

    assert not now.create and not now.delete and old.pods[0] in now.blocked
    assert next_rollout_step([new], [], ON_DELETE).create == new.pods


def test_on_delete_restores_a_lost_replica():
    old, moved, new = wanted(plan="a"), wanted(plan="b", devices=("g1",)), wanted(plan="b", revision="s")

    assert next_rollout_step([moved], pods(old, lost=True), ON_DELETE).create == moved.pods
    assert removed(next_rollout_step([moved], pods(old, lost=True) + pods(moved), ON_DELETE)) == list(old.pods)
    assert next_rollout_step([new], pods(old, lost=True), ON_DELETE).blocked


def test_reused_pod_name_waits_for_the_old_pod():
    old = DesiredPodSet(0, "r", "p", ("same",), frozenset({("n", "g0")}))
    new = replace(old, revision="s", devices=frozenset({("n", "g1")}))

    assert removed(next_rollout_step([new], pods(old), ROLLING)) == ["same"]
    assert not next_rollout_step([new], pods(old, deleting=True), ROLLING).create


def test_surplus_replicas_are_deleted():
    two = [wanted(replica, devices=(f"g{replica}",)) for replica in range(2)]
    running = [pod for want in two for pod in pods(want)]

    assert removed(next_rollout_step(two[:1], running, ROLLING)) == list(two[1].pods)
    assert removed(next_rollout_step([], running, ROLLING)) == [p.name for p in running]


def test_stranded_replica_keeps_its_healthy_pods():
    replica = wanted(0, shards=2)
    left = pods(replica)[:1]
    now = next_rollout_step([], left, ROLLING, frozenset({0}))

    assert not now.delete and not now.create and now.ready_replicas == 1
    assert removed(next_rollout_step([], pods(replica, unhealthy=True)[:1], ROLLING, frozenset({0}))) == [
        replica.pods[0]
    ]


def test_second_edit_deletes_only_the_pending_revision():
    """The spec is edited again before the first edit becomes ready."""
    old = wanted(plan="a", devices=("g0",))
    second, third = (wanted(plan=plan, revision="s", devices=("g1",)) for plan in "bc")
    now = next_rollout_step([third], pods(old) + pods(second, ready=False), ROLLING)

    assert removed(now) == list(second.pods) and not now.create
    assert next_rollout_step([third], pods(old), ROLLING).create == third.pods
    apart = wanted(plan="c", revision="s", devices=("g2",))
    beside = next_rollout_step([apart], pods(old) + pods(second, ready=False), ROLLING)
    assert removed(beside) == list(second.pods) and beside.create == apart.pods
    unplaced = next_rollout_step([apart], pods(old) + pods(second, ready=False, placed=False), ROLLING)
    assert removed(unplaced) == list(second.pods) and unplaced.create == apart.pods


def test_old_pods_keep_serving_if_new_ones_lose_their_devices():
    old, new = wanted(plan="a"), wanted(plan="b", revision="s", devices=("g1",))
    both = pods(old) + pods(new, ready=False)

    now = next_rollout_step([], both, ROLLING, frozenset({0}), new.devices)
    assert removed(now) == list(new.pods) and (now.serving, now.ready_replicas) == ("r", 1)
    assert len(removed(next_rollout_step([], both, ROLLING))) == 2


def test_deletion_budget_prefers_unready_pods():
    dead, alive = wanted(0, "a"), wanted(1, "a")
    now = next_rollout_step([], pods(alive) + pods(dead, ready=False), ROLLING)

    assert [r.pod.name for r in select_removals(1, now.delete)] == list(dead.pods)


DEVICES = st.sets(st.sampled_from(["g0", "g1", "g2", "g3"]), min_size=1, max_size=2)


@pytest.mark.lengthy
@given(st.data(), st.integers(1, 3), st.sampled_from([ROLLING, RECREATE]))
def test_rollout_converges_without_sharing_a_device(data, replicas, strategy):
    """Deletions and readiness each take one cycle here."""

    def drawn(plan, revision):
        free, sets = {"g0", "g1", "g2", "g3"}, []
        for replica in range(replicas):
            devices = data.draw(st.sets(st.sampled_from(sorted(free)), min_size=1, max_size=1))
            free -= devices
            sets.append(wanted(replica, plan, revision, tuple(devices)))
        return sets

    cluster = [pod for want in drawn("a", "r") for pod in pods(want)]
    goal = drawn("b", data.draw(st.sampled_from(["r", "s"])))
    made = {name: want for want in goal for name in want.pods}
    for _ in range(12 * replicas):
        now = next_rollout_step(goal, cluster, strategy)
        names = {pod.name for pod in cluster}
        assert not names & set(now.create)
        going = {r.pod.name for r in now.delete}
        cluster = [
            replace(p, deleting=p.name in going, ready=p.ready or not p.deleting) for p in cluster if not p.deleting
        ]
        for name in now.create:
            want = made[name]
            held = {slot for pod in cluster for slot in pod.devices if pod.replica == want.replica}
            assert not held & want.devices
            cluster += [replace(pods(want)[0], ready=False)]
    now = next_rollout_step(goal, cluster, strategy)
    assert {p.name for p in cluster} == set(made) and not now.create and not now.delete


def test_service_switches_once_the_new_revision_has_as_many_replicas():
    old = [wanted(replica, "a", devices=(f"g{replica}",)) for replica in range(3)]
    new = [wanted(replica, "b", "s", devices=(f"h{replica}",)) for replica in range(3)]
    running = [pod for want in old for pod in pods(want)]

    for ready in range(3):
        now = next_rollout_step(new, running + [p for w in new for p in pods(w, ready=w.replica < ready)], ROLLING)
        assert now.serving == "r" and not now.delete
    last = next_rollout_step(new, running + [p for w in new for p in pods(w)], ROLLING)
    assert last.serving == "s" and sorted(removed(last)) == sorted(p.name for p in running)


def test_old_pod_is_deleted_if_another_replica_needs_its_device():
    old = [wanted(replica, "a", devices=(f"g{replica}",)) for replica in range(2)]
    new = [wanted(0, "b", "s", devices=("h0",)), wanted(1, "b", "s", devices=("g0",))]
    now = next_rollout_step(new, [p for w in old for p in pods(w)] + pods(new[0]), ROLLING)

    assert removed(now) == list(old[0].pods)


def test_service_selects_terminating_pods_until_others_are_ready():
    old, new = wanted(plan="a"), wanted(plan="b", revision="s")
    leaving = pods(old, deleting=True)

    assert next_rollout_step([new], leaving, RECREATE).serving == "r"
    assert next_rollout_step([new], leaving + pods(new), RECREATE).serving == "s"
    assert next_rollout_step([new], pods(old, deleting=True, ready=False), RECREATE).serving == "s"


def test_in_place_rollout_names_the_pods_to_stop():
    old, new = wanted(plan="a"), wanted(plan="b", revision="s")

    for strategy in (ROLLING, RECREATE):
        assert old.pods[0] in next_rollout_step([new], pods(old), strategy).must_stop
    assert next_rollout_step([replace(new, devices=frozenset({("n", "g1")}))], pods(old), ROLLING).must_stop is None


def test_stuck_pod_with_an_unhealthy_device_does_not_block_its_replica():
    old, new = wanted(plan="a"), wanted(plan="b", devices=("g1",))
    leaving = {"deleting": True, "unhealthy": True}

    assert not next_rollout_step([new], pods(old, **leaving), ROLLING).create
    assert next_rollout_step([new], pods(old, **leaving, stuck=True), ROLLING).create == new.pods


@pytest.mark.lengthy
@settings(deadline=None, max_examples=150)
@given(st.data(), st.integers(2, 6), st.integers(0, 6), st.integers(0, 3))
def test_rolling_update_stays_within_its_limits(data, replicas, surge, unavailable):
    """Each replica is updated in place or on other devices, and pods become ready and disappear in any order."""
    limits = RolloutLimits(surge, unavailable if surge else max(1, unavailable))
    in_place = st.booleans() if limits.max_unavailable else st.just(False)
    cluster = [pod for i in range(replicas) for pod in pods(wanted(i, "a", devices=(f"g{i}",)))]
    goal = [wanted(i, "b", "s", (f"{'g' if data.draw(in_place) else 'h'}{i}",)) for i in range(replicas)]
    for _ in range(4 * replicas + 1):
        now = next_rollout_step(goal, cluster, ROLLING, limits=limits)
        cluster += [pods(want, ready=False)[0] for want in goal if want.pods[0] in now.create]
        cluster = [replace(pod, deleting=pod.deleting or pod.name in removed(now)) for pod in cluster]
        live = [pod for pod in cluster if not pod.deleting]
        serving = {pod.replica for pod in live if pod.ready and (now.mixed or pod.revision == now.serving)}
        assert len(serving) >= replicas - limits.max_unavailable and len(live) <= replicas + surge
        if changing := [pod for pod in cluster if pod.deleting or not pod.ready]:
            done = data.draw(st.lists(st.sampled_from(changing), min_size=1))
            cluster = [replace(p, ready=True) if p in done else p for p in cluster if not (p.deleting and p in done)]
    assert {pod.name for pod in cluster} == {want.pods[0] for want in goal} and not now.mixed


@pytest.mark.parametrize(("replicas", "stopped"), [(2, 1), (3, 0)])
def test_replica_without_a_plan_counts_as_unavailable(replicas, stopped):
    old = pods(wanted(0, devices=("g0",))) + pods(wanted(1, devices=("g1",)))
    new = [wanted(replica, revision="s", devices=(f"g{replica}",)) for replica in range(2)]

    step = next_rollout_step(new, old, ROLLING, limits=RolloutLimits(max_unavailable=1, replicas=replicas))

    assert len(step.delete) == stopped
