"""Lease validity. The cluster tests cover the handover between two operators."""

import asyncio

import pytest

from ensemble_operator.controller.kube.client import FORBIDDEN, KubeError
from ensemble_operator.controller.kube.leader_election import LeaderElection, RenewalTracker


class ReadOnlyClient:
    """An API client for a platform that forbids writes to `kube-system`."""

    def __init__(self, status):
        self.status = status

    async def find_by_name(self, resource, namespace, name):
        return None

    async def apply(self, body, *, manager, force=True):
        raise KubeError("managed namespace", self.status)


def test_forbidden_lease_proceeds_as_leader_and_logs_the_remedy(caplog):
    election = LeaderElection(ReadOnlyClient(FORBIDDEN), "me")
    asyncio.run(asyncio.wait_for(election.acquire(), 10))
    assert election.is_leader()
    assert "`settings.leaseNamespace`" in caplog.text
    with pytest.raises(KubeError, match="managed namespace"):
        asyncio.run(asyncio.wait_for(LeaderElection(ReadOnlyClient(500), "me").acquire(), 10))


def test_changed_value_is_fresh_regardless_of_its_timestamp():
    renewals = RenewalTracker()
    assert renewals.is_fresh("lease", "a 12:00", 0.0, 15), "a second operator has to wait"
    assert renewals.is_fresh("lease", "a 12:00", 14.9, 15) and not renewals.is_fresh("lease", "a 12:00", 15.0, 15)
    assert renewals.is_fresh("lease", "a 11:59", 16.0, 15) and renewals.is_fresh("lease", "a 11:59", 30.9, 15)


def test_untrusted_first_value_is_not_fresh():
    renewals = RenewalTracker()
    assert not renewals.is_fresh("waits", "b 12:00", 0.0, 60, trust_first=False)
    assert renewals.is_fresh("waits", "b 12:01", 20.0, 60, trust_first=False)
    assert not renewals.is_fresh("waits", "b 12:01", 80.0, 60, trust_first=False)
