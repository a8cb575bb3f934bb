"""Keeps one ResourceClaim for each GPU that pods share.

The pods that use a claim are its owners, so the garbage collector deletes it with the last of them, whether or not the
operator runs. A pod is therefore created before its claim, and kube-scheduler holds it back until the claim exists.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace

from ensemble_operator.controller.backoff import Backoff
from ensemble_operator.controller.decision import Decision, ObjectKey
from ensemble_operator.controller.kube.cache import ObjectCache
from ensemble_operator.controller.kube.client import KubeClient, KubeError
from ensemble_operator.controller.kube.resources import CLAIMS, ENSEMBLES, PODS
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests import labels
from ensemble_operator.manifests.pod import build_shared_claim, make_shared_claim_name
from ensemble_operator.manifests.settings import PodSettings

logger = logging.getLogger(__name__)


class SharedClaims:
    """Creates shared claims and updates their owners. Its only state is the backoff of failed requests."""

    def __init__(self, kube: KubeClient, cache: ObjectCache, settings: PodSettings) -> None:
        """Send the requests through `kube`, and write their results through to `cache`."""
        self._kube, self._cache, self._settings = kube, cache, settings
        self.backoff = Backoff[ObjectKey]()
        self._errors: dict[ObjectKey, str] = {}
        """By ensemble, the reason why the claim of one of its pods cannot be written."""

    def with_errors(self, decisions: Mapping[ObjectKey, Decision]) -> dict[ObjectKey, Decision]:
        """Return the decisions, in which ensembles whose claim was rejected wait with that error."""
        updated = dict(decisions)
        for key in self._errors.keys() & decisions.keys():
            shortage = replace(decisions[key].shortage, message=self._errors[key])
            updated[key] = replace(decisions[key], shortage=shortage)
        return updated

    async def sync(self, is_managed: Callable[[str], bool]) -> bool:
        """Give every pod with a share its claim, and return whether a cached claim or the errors changed."""
        claims, errors, changed = self._cache.all(CLAIMS), dict[ObjectKey, str](), False
        for key, pods in self._list_users(is_managed).items():
            claim, uids = claims.get(key), {uid for uid, _ in pods.values()}
            exists = claim is not None and claim.shared
            if claim is not None and (claim.deleting or (exists and uids <= claim.owners)):
                continue
            if not self.backoff.is_waiting(key, time.monotonic()):
                changed |= await self._apply(key, pods, exists=exists)
            error = self.backoff.last_error(key)
            if error is not None:  # a claim that lacks an owner is deleted while that pod still needs it
                owners = (device.share.ensemble for _, device in pods.values() if device.share)
                message = f"cannot {'update' if exists else 'create'} the ResourceClaim of its shared GPU: {error}"
                errors |= {(key[0], owner.partition("/")[2]): message for owner in owners}
        changed, self._errors = changed or errors != self._errors, errors
        return changed

    def _list_users(self, is_managed: Callable[[str], bool]) -> dict[ObjectKey, dict[str, tuple[str, Device]]]:
        """Return the UID and the share of each pod, by claim and pod name."""
        users: dict[ObjectKey, dict[str, tuple[str, Device]]] = defaultdict(dict)
        owners = {(record.namespace, record.uid) for record in self._cache.all(ENSEMBLES).values()}
        for (namespace, name), record in self._cache.all(PODS).items():
            pod, use = record.own, record.use
            if pod is None or use is None or not (use.shares and use.consistent) or pod.deleting:
                continue
            if (namespace, pod.owner) in owners and is_managed(namespace):
                with suppress(ValueError):  # a malformed annotation
                    for device in labels.parse_devices(pod.annotations):
                        if device.share is not None and device.driver in self._settings.drivers:
                            users[namespace, make_shared_claim_name(device)][name] = pod.uid, device
        return users

    async def _apply(self, key: ObjectKey, pods: Mapping[str, tuple[str, Device]], *, exists: bool) -> bool:
        """Apply a claim, and return whether its cached record changed."""
        _, device = pods[min(pods)]
        body = build_shared_claim(key[0], device, {name: uid for name, (uid, _) in pods.items()}, self._settings)
        try:
            if exists and (seen := self._cache.get(CLAIMS, *key)) is not None:
                # The spec is immutable, and a changed setting would render another one.
                del body["spec"]
                body["metadata"]["uid"] = seen.uid
            result = await self._kube.apply(body, manager=labels.MANAGER + ("-owners" if exists else ""))
        except KubeError as error:
            logger.warning("cannot apply the ResourceClaim %s: %s", "/".join(key), error)
            self.backoff.record_failure(key, str(error), time.monotonic())
            return False
        self.backoff.reset(key)
        return self._cache.observe(CLAIMS, result)
