"""Leader election: one operator for each scope, the one that holds its Lease.

The scope of an operator is the cluster, or one namespace; one for a single namespace goes before one for all. A Lease
is valid as long as it changes, by the local clock of its reader: clocks of nodes differ.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from ensemble_operator.controller.kube.client import FORBIDDEN, KubeClient, KubeError
from ensemble_operator.controller.kube.resources import LEASES
from ensemble_runtime.errors import EnsembleError

CLUSTER_LEASE, NAMESPACE_LEASE = "ensemble-operator-cluster", "ensemble-operator"
"""Names of the Leases: of the whole cluster, and of the namespace that they are in."""
DEFAULT_LEASE_NAMESPACE = "kube-system"
"""Where the Lease of the whole cluster is by default: operators of several releases have to find the same one."""
STANDBY_ANNOTATION = "ensembles.dev/waits"
"""Annotation of a Lease: who would look after its scope as well, and when it said so."""

_LEASE_SECONDS = 15
_RENEW_SECONDS = 3.0
_HANDOVER_SECONDS = 2 * _RENEW_SECONDS
"""Who takes a namespace over lets an operator of the whole cluster see that before it acts."""
_STANDBY_AFTER_SECONDS = 30.0
"""A successor waits for less than that; who waits for longer is a second operator."""
_ANNOUNCE_SECONDS = 20.0
"""Between one announcement and the next; after three that are missing, none counts as waiting."""

logger = logging.getLogger(__name__)


class LeadershipLostError(EnsembleError):
    """Another operator has taken over."""


@dataclass(frozen=True, slots=True)
class Renewal:
    """The last value of a key, and when it changed."""

    text: str
    since: float


class RenewalTracker:
    """Tells whether renewed values still change, by a monotonic clock."""

    def __init__(self) -> None:
        self._last: dict[str, Renewal] = {}

    def fresh(self, key: str, text: str, now: float, seconds: float, *, at_first: bool = True) -> bool:
        """Whether the value of a key has changed within so many seconds.

        Args:
            key: What is renewed.
            text: Its value now.
            now: Seconds of a monotonic clock.
            seconds: How long a change counts.
            at_first: Whether the first value of a key counts as a change.
        """
        before = self._last.get(key)
        if before is None or before.text != text:
            since = now if before is not None or at_first else -math.inf
            before = self._last[key] = Renewal(text, since)
        return now < before.since + seconds


class LeaderElection:
    """The Lease of an operator's scope, and what else is to be known of other operators."""

    def __init__(
        self,
        kube: KubeClient,
        identity: str,
        namespace: str = "",
        home: str = DEFAULT_LEASE_NAMESPACE,
        beat: Callable[[], None] = lambda: None,
    ) -> None:
        """Nothing is asked for yet.

        Args:
            kube: The way to the API server.
            identity: Who this is: its pod, so that a container which starts anew is the same.
            namespace: The scope; empty: the whole cluster.
            home: Where the Lease of the whole cluster is.
            beat: Called while it waits.
        """
        self._kube, self._identity, self._beat = kube, identity, beat
        self._namespace, self._name = (namespace, NAMESPACE_LEASE) if namespace else (home, CLUSTER_LEASE)
        self._renewals = RenewalTracker()
        self._until = math.inf
        self._said = -math.inf
        self.elsewhere: frozenset[str] = frozenset()
        """Namespaces of the scope that another operator looks after."""
        self.contested: str | None = None
        """Who else would look after this scope, in a sentence."""
        self.changed: Callable[[], None] = lambda: None
        """Called when one of these two is not what it was."""

    def holds(self) -> bool:
        """Whether the Lease is still valid, so that no other operator can have taken over."""
        return time.monotonic() < self._until

    async def begin(self) -> None:
        """Wait until the scope is its own; without a right to Leases it is taken to be.

        Raises:
            KubeError: The API server refuses.
        """
        try:
            found = await self._kube.named(LEASES, self._namespace, self._name)
        except KubeError as error:
            if error.status != FORBIDDEN:
                raise
            logger.warning("no right to Leases, so that a second operator would go unnoticed: %s", error)
            return
        self._until, began, told = -math.inf, time.monotonic(), ""
        while not self.holds():
            self._beat()
            holder = self._holder(found)
            if holder in ("", self._identity):
                try:
                    await self._take(found)
                except KubeError as error:
                    if error.status != FORBIDDEN:
                        raise
                    self._until = math.inf
                    logger.warning(
                        "may not write the Lease %s, so that a second operator would go unnoticed; the chart's "
                        "`settings.leaseNamespace` names another namespace for it: %s",
                        *(self._lease, error),
                    )
                    return
            else:
                if holder != told:
                    logger.warning("waits: %s looks after the ensembles, by Lease %s", holder, self._lease)
                if found is not None and time.monotonic() > began + _STANDBY_AFTER_SECONDS:
                    await self._announce([found])
                await asyncio.sleep(1.0)
            told = holder
            if not self.holds():
                found = await self._kube.named(LEASES, self._namespace, self._name)
        if self._name == NAMESPACE_LEASE and told != self._identity:
            await asyncio.sleep(_HANDOVER_SECONDS)
        await self._look_around()

    async def keep(self) -> None:
        """Renew the Lease until cancelled.

        Raises:
            LeadershipLostError: Another operator has taken over.
        """
        while self._until < math.inf:
            await asyncio.sleep(_RENEW_SECONDS)
            try:
                found = await self._kube.named(LEASES, self._namespace, self._name)
                holder = self._holder(found)
                if holder not in ("", self._identity):
                    raise LeadershipLostError(f"{holder} has taken over the Lease {self._lease}")
                await self._take(found)
                self._listen(found)
                await self._look_around()
            except KubeError as error:
                logger.warning("cannot renew the Lease: %s", error)
        await asyncio.Event().wait()

    async def end(self) -> None:
        """Give the scope back, so that a successor need not wait."""
        if self._until == math.inf or not self.holds():
            return
        try:
            found = await self._kube.named(LEASES, self._namespace, self._name)
            if found is not None and self._holder(found) == self._identity:
                await self._write(found, "")
        except KubeError as error:
            logger.info("leaves its Lease to run out: %s", error)

    @property
    def _lease(self) -> str:
        return f"{self._namespace}/{self._name}"

    def _holder(self, lease: Mapping[str, Any] | None) -> str:
        """Who holds a Lease; empty where it has run out."""
        if lease is None:
            return ""
        spec = lease.get("spec") or {}
        holder, lasts = str(spec.get("holderIdentity") or ""), float(spec.get("leaseDurationSeconds") or _LEASE_SECONDS)
        said = f"{holder} {spec.get('renewTime')}"
        return holder if self._renewals.fresh(lease["metadata"]["uid"], said, time.monotonic(), lasts) else ""

    async def _take(self, found: Mapping[str, Any] | None) -> None:
        """Write down that it is there; nothing where another was quicker."""
        asked = time.monotonic()
        try:
            await self._write(found, self._identity)
        except KubeError as error:
            if error.status != 409:
                raise
        else:
            self._until = asked + _LEASE_SECONDS

    async def _write(self, found: Mapping[str, Any] | None, holder: str) -> None:
        """Only where the Lease is as it was seen, or is not there."""
        metadata = {"name": self._name, "namespace": self._namespace}
        if found is not None:
            metadata |= {key: found["metadata"][key] for key in ("uid", "resourceVersion")}
        renewed = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = {"holderIdentity": holder, "leaseDurationSeconds": _LEASE_SECONDS, "renewTime": renewed}
        body = {"apiVersion": LEASES.api_version, "kind": LEASES.kind, "metadata": metadata, "spec": spec}
        await self._kube.apply(body, manager=self._identity, force=found is not None)

    async def _look_around(self) -> None:
        """An operator of the whole cluster leaves the namespaces alone that have one of their own."""
        if self._name != CLUSTER_LEASE:
            return
        leases = await self._kube.everywhere(LEASES, NAMESPACE_LEASE)
        others = [lease for lease in leases if self._holder(lease) not in ("", self._identity)]
        elsewhere = frozenset(lease["metadata"]["namespace"] for lease in others)
        if elsewhere != self.elsewhere:
            logger.info("other operators look after the namespaces: %s", ", ".join(sorted(elsewhere)) or "none")
            self.elsewhere = elsewhere
            self.changed()
        if others:
            await self._announce(others)

    async def _announce(self, leases: Sequence[Mapping[str, Any]]) -> None:
        """Tell those who hold these Leases that there is another operator for their ensembles."""
        if (now := time.monotonic()) < self._said + _ANNOUNCE_SECONDS:
            return
        self._said = now
        for lease in leases:
            metadata = {key: lease["metadata"][key] for key in ("name", "namespace", "uid")}
            metadata["annotations"] = {STANDBY_ANNOTATION: f"{self._identity} {datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"}
            body = {"apiVersion": LEASES.api_version, "kind": LEASES.kind, "metadata": metadata}
            try:
                await self._kube.apply(body, manager="ensemble-operator-waits")
            except KubeError as error:
                logger.info("cannot announce this standby operator: %s", error)

    def _listen(self, found: Mapping[str, Any] | None) -> None:
        """Whether another operator has said lately that it would look after this scope as well."""
        said = ((found or {}).get("metadata", {}).get("annotations") or {}).get(STANDBY_ANNOTATION, "")
        contested, other = None, said.partition(" ")[0]
        lately = self._renewals.fresh(STANDBY_ANNOTATION, said, time.monotonic(), 3 * _ANNOUNCE_SECONDS, at_first=False)
        if lately and other not in ("", self._identity):
            contested = (
                f"{self._identity} looks after it, by Lease {self._lease}; {other} would as well, and leaves it alone"
            )
        if contested != self.contested:
            self.contested = contested
            self.changed()
