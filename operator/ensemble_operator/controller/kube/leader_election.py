"""Leader election with one Lease per scope.

An operator's scope is the cluster or some namespaces, and a namespace's operator takes precedence over a cluster-wide
one. Node clocks differ, so a Lease counts as valid while its reader sees it change, by the reader's own clock.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from ensemble_operator.controller.kube.client import CONFLICT, FORBIDDEN, KubeClient, KubeError, suppress_status
from ensemble_operator.controller.kube.resources import LEASES
from ensemble_runtime.errors import EnsembleError

CLUSTER_LEASE, NAMESPACE_LEASE = "ensemble-operator-cluster", "ensemble-operator"
"""Names of the cluster-wide Lease and of a namespace's Lease."""
DEFAULT_LEASE_NAMESPACE = "kube-system"
"""Default namespace of the cluster-wide Lease. Operators of all Helm releases must use the same one."""
STANDBY_ANNOTATION = "ensembles.dev/waits"
"""Lease annotation with the identity of a standby operator and the time of its last announcement."""

INSTALLATION_ANNOTATION = "ensembles.dev/installation"
"""Lease annotation with the holder's installation. Its other replicas are expected, and do not announce themselves."""

_LEASE_SECONDS = 15
_RENEW_SECONDS = 3.0
_HANDOVER_SECONDS = 2 * _RENEW_SECONDS
"""Delay after acquiring a namespace's Lease, so that a cluster-wide operator notices before the first write."""
_STANDBY_AFTER_SECONDS = 30.0
"""Waiting longer than this indicates a second installation, not the successor in an upgrade."""
_ANNOUNCE_SECONDS = 20.0
"""Interval between standby announcements. A standby counts as gone after three missed ones."""

logger = logging.getLogger(__name__)


class LeadershipLostError(EnsembleError):
    """Another operator acquired the Lease."""


class RenewalTracker:
    """Detects whether periodically renewed values still change, by a monotonic clock."""

    def __init__(self) -> None:
        self._last: dict[str, tuple[str, float]] = {}
        """The last value of each key, and when it changed."""

    def is_fresh(self, key: str, text: str, now: float, seconds: float, *, trust_first: bool = True) -> bool:
        """Record a key's value, and return whether it changed within the last `seconds`.

        The first value of a key counts as a change only with `trust_first`.
        """
        last, since = self._last.get(key, (text, now if trust_first else -math.inf))
        since = since if text == last else now
        self._last[key] = text, since
        return now < since + seconds


class LeaderElection:
    """Acquires and renews the Lease of an operator's scope, and tracks other operators."""

    def __init__(
        self,
        kube: KubeClient,
        identity: str,
        namespace: str = "",
        lease_namespace: str = DEFAULT_LEASE_NAMESPACE,
        beat: Callable[[], None] = lambda: None,
        installation: str = "",
    ) -> None:
        """Prepare the election without sending a request.

        Args:
            identity: The pod's name, so that a restarted container keeps its Lease.
            namespace: The scope, or empty for the whole cluster.
            lease_namespace: Namespace of the cluster-wide Lease.
            beat: Heartbeat callback, called while waiting for the Lease.
            installation: Identifies the replicas of one Deployment.
        """
        self._installation = installation
        self.handover_until = 0.0
        """The time, on the monotonic clock, until which a cluster-wide operator may still write in this scope."""
        self._kube, self._identity, self._beat = kube, identity, beat
        self._namespace, self._name = (namespace, NAMESPACE_LEASE) if namespace else (lease_namespace, CLUSTER_LEASE)
        self._renewals = RenewalTracker()
        self._expires_at = math.inf
        self._announced_at = -math.inf
        self.foreign_namespaces: frozenset[str] = frozenset()
        """Namespaces in this scope that another operator manages."""
        self.contested: str | None = None
        """A message that names the standby operator of this scope, if there is one."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when `foreign_namespaces` or `contested` changes."""

    def is_leader(self) -> bool:
        """Return whether the Lease is still valid, so that no other operator can have acquired it."""
        return time.monotonic() < self._expires_at

    async def acquire(self) -> None:
        """Wait until the Lease is acquired. Without RBAC permissions for Leases, proceed as the leader.

        Raises:
            KubeError: A request failed.
        """
        try:
            current = await self._kube.find_by_name(LEASES, self._namespace, self._name)
        except KubeError as error:
            if error.status != FORBIDDEN:
                raise
            logger.warning("leader election is disabled because RBAC forbids reading Leases: %s", error)
            return
        self._expires_at, began, last_holder = -math.inf, time.monotonic(), ""
        while not self.is_leader():
            self._beat()
            holder = self._get_holder(current)
            if holder in ("", self._identity):
                try:
                    await self._try_acquire(current)
                except KubeError as error:
                    if error.status != FORBIDDEN:
                        raise
                    self._expires_at = math.inf
                    logger.warning(
                        "leader election is disabled because writing Lease %s is forbidden; choose another namespace "
                        "with the chart's `settings.leaseNamespace`: %s",
                        *(self._lease, error),
                    )
                    return
            else:
                if holder != last_holder:
                    logger.info("standing by: %s holds Lease %s", holder, self._lease)
                if (
                    current is not None
                    and not self._is_held_by_sibling(current)
                    and time.monotonic() > began + _STANDBY_AFTER_SECONDS
                ):
                    await self._announce([current])
                await asyncio.sleep(1.0)
            last_holder = holder
            if not self.is_leader():
                current = await self._kube.find_by_name(LEASES, self._namespace, self._name)
        if self._name == NAMESPACE_LEASE and last_holder != self._identity:
            self.handover_until = time.monotonic() + _HANDOVER_SECONDS
        await self._find_other_operators()

    async def renew(self) -> None:
        """Renew the Lease until cancelled.

        Raises:
            LeadershipLostError: Another operator acquired it.
        """
        while self._expires_at < math.inf:
            await asyncio.sleep(_RENEW_SECONDS)
            try:
                current = await self._kube.find_by_name(LEASES, self._namespace, self._name)
                holder = self._get_holder(current)
                if holder not in ("", self._identity):
                    raise LeadershipLostError(f"{holder} has taken over the Lease {self._lease}")
                await self._try_acquire(current)
                self._check_standby(current)
                await self._find_other_operators()
            except KubeError as error:
                logger.warning("cannot renew the Lease: %s", error)
        await asyncio.Event().wait()

    async def release(self) -> None:
        """Release the Lease, so that a successor need not wait for it to expire."""
        if self._expires_at == math.inf or not self.is_leader():
            return
        try:
            current = await self._kube.find_by_name(LEASES, self._namespace, self._name)
            if current is not None and self._get_holder(current) == self._identity:
                await self._write(current, "")
        except KubeError as error:
            logger.info("cannot release the Lease, so it will expire: %s", error)

    @property
    def _lease(self) -> str:
        return f"{self._namespace}/{self._name}"

    def _is_held_by_sibling(self, lease: Mapping[str, Any]) -> bool:
        holder = (lease["metadata"].get("annotations") or {}).get(INSTALLATION_ANNOTATION)
        return bool(self._installation) and holder == self._installation

    def _get_holder(self, lease: Mapping[str, Any] | None) -> str:
        """Return the holder of a Lease, or an empty string if it has expired."""
        if lease is None:
            return ""
        spec = lease.get("spec") or {}
        holder = str(spec.get("holderIdentity") or "")
        duration = float(spec.get("leaseDurationSeconds") or _LEASE_SECONDS)
        text = f"{holder} {spec.get('renewTime')}"
        return holder if self._renewals.is_fresh(lease["metadata"]["uid"], text, time.monotonic(), duration) else ""

    async def _try_acquire(self, current: Mapping[str, Any] | None) -> None:
        """Acquire or renew the Lease, unless another operator wrote it first."""
        requested_at = time.monotonic()
        with suppress_status(CONFLICT):
            await self._write(current, self._identity)
            self._expires_at = requested_at + _LEASE_SECONDS

    async def _write(self, current: Mapping[str, Any] | None, holder: str) -> None:
        """Write the Lease, provided that it is unchanged since it was read or does not exist."""
        metadata: dict[str, Any] = {"name": self._name, "namespace": self._namespace}
        metadata["annotations"] = {INSTALLATION_ANNOTATION: self._installation}
        if current is not None:
            metadata |= {key: current["metadata"][key] for key in ("uid", "resourceVersion")}
        renewed = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = {"holderIdentity": holder, "leaseDurationSeconds": _LEASE_SECONDS, "renewTime": renewed}
        body = LEASES.build_object(metadata, spec=spec)
        await self._kube.apply(body, manager=self._identity, force=current is not None)

    async def _find_other_operators(self) -> None:
        """In a cluster-wide operator, find the namespaces that have their own operator."""
        if self._name != CLUSTER_LEASE:
            return
        leases = await self._kube.list_by_name(LEASES, NAMESPACE_LEASE)
        others = [lease for lease in leases if self._get_holder(lease) not in ("", self._identity)]
        foreign_namespaces = frozenset(lease["metadata"]["namespace"] for lease in others)
        if foreign_namespaces != self.foreign_namespaces:
            logger.info("other operators manage these namespaces: %s", ", ".join(sorted(foreign_namespaces)) or "none")
            self.foreign_namespaces = foreign_namespaces
            self.on_change()
        if others:
            await self._announce(others)

    async def _announce(self, leases: Sequence[Mapping[str, Any]]) -> None:
        """Annotate these Leases, so that their holders can report a second operator."""
        if (now := time.monotonic()) < self._announced_at + _ANNOUNCE_SECONDS:
            return
        self._announced_at = now
        for lease in leases:
            metadata = {key: lease["metadata"][key] for key in ("name", "namespace", "uid")}
            metadata["annotations"] = {STANDBY_ANNOTATION: f"{self._identity} {datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"}
            try:
                await self._kube.apply(LEASES.build_object(metadata), manager="ensemble-operator-waits")
            except KubeError as error:
                logger.info("cannot announce this standby operator: %s", error)

    def _check_standby(self, current: Mapping[str, Any] | None) -> None:
        """Update `contested` from the Lease's standby annotation."""
        text = ((current or {}).get("metadata", {}).get("annotations") or {}).get(STANDBY_ANNOTATION, "")
        contested, other = None, text.partition(" ")[0]
        is_recent = self._renewals.is_fresh(
            STANDBY_ANNOTATION, text, time.monotonic(), 3 * _ANNOUNCE_SECONDS, trust_first=False
        )
        if is_recent and other not in ("", self._identity):
            contested = f"operator {self._identity} holds Lease {self._lease}, and {other} is waiting for it"
        if contested != self.contested:
            self.contested = contested
            self.on_change()
