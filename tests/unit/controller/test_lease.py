"""When a Lease counts as held; how two operators take turns is tested on a real API server."""

import asyncio

import pytest

from ensemble_operator.controller.kube.client import FORBIDDEN, KubeError
from ensemble_operator.controller.kube.leader_election import LeaderElection, RenewalTracker


class NoRightToWrite:
    """The API server of a platform that lets nobody write into `kube-system`."""

    def __init__(self, status):
        self.status = status

    async def find_by_name(self, resource, namespace, name):
        return None

    async def apply(self, body, *, manager, force=True):
        raise KubeError("managed namespace", self.status)


def test_who_may_not_write_its_lease_works_without_and_says_where_it_could_be(caplog):
    election = LeaderElection(NoRightToWrite(FORBIDDEN), "me")
    asyncio.run(asyncio.wait_for(election.acquire(), 10))
    assert election.is_leader()
    assert "`settings.leaseNamespace`" in caplog.text
    with pytest.raises(KubeError, match="managed namespace"):
        asyncio.run(asyncio.wait_for(LeaderElection(NoRightToWrite(500), "me").acquire(), 10))


def test_what_changes_is_believed_for_a_while_whatever_the_clocks_say():
    renewals = RenewalTracker()
    assert renewals.is_fresh("lease", "a 12:00", 0.0, 15), "a second operator has to wait"
    assert renewals.is_fresh("lease", "a 12:00", 14.9, 15) and not renewals.is_fresh("lease", "a 12:00", 15.0, 15)
    assert renewals.is_fresh("lease", "a 11:59", 16.0, 15) and renewals.is_fresh("lease", "a 11:59", 30.9, 15)


def test_what_was_said_before_anybody_listened_may_be_old():
    renewals = RenewalTracker()
    assert not renewals.is_fresh("waits", "b 12:00", 0.0, 60, trust_first=False)
    assert renewals.is_fresh("waits", "b 12:01", 20.0, 60, trust_first=False)
    assert not renewals.is_fresh("waits", "b 12:01", 80.0, 60, trust_first=False)
