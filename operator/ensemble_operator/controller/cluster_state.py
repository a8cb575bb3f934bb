"""The state of the cluster that decisions are made from, by kind."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from ensemble_operator.controller.edition_record import SpecRevisionRecord
from ensemble_operator.controller.records import EnsembleRecord, ManagedPod, PodRecord, ProfileRecord
from ensemble_operator.controller.resource_kinds import (
    CLAIMS,
    CONFIG_MAPS,
    ENSEMBLES,
    NODES,
    PODS,
    PROFILES,
    QUOTAS,
    REVISIONS,
    SLICES,
    TAINT_RULES,
    VOLUMES,
)
from ensemble_operator.inventory.constraints import VolumeRecord
from ensemble_operator.inventory.static import StaticInventory, parse_static_inventory
from ensemble_operator.manifests.resource_limits import ResourceLimits, merge_limits
from ensemble_runtime.errors import EnsembleError

GIVEN_UP = ("", "given-up")
"""Key of what was told of profiling: namespace and name of a pod that is not tried now -> why."""
REFUSED = ("", "refused")
"""Key of what was learnt of nodes: uid of an ensemble and node that does not take a pod of it -> why."""
LEARNT = ("", "learnt")
"""Key of what is kept of nodes of pools that were there."""
REACHED = ("", "reached")
"""Key of what pods of cascades count: uid of an ensemble -> the share of the rows that comes to each stage."""

ObjectKey = tuple[str, str]
"""Namespace and name."""
State = Mapping[Any, Any]
"""Records by (kind, namespace, name), and what was told of profiling."""


class ClusterState:
    """The state by kinds."""

    def __init__(self, state: State) -> None:
        """Split the state by kind."""
        kinds: dict[str, dict[ObjectKey, Any]] = defaultdict(dict)
        for key, record in state.items():
            if key not in (GIVEN_UP, REFUSED, LEARNT, REACHED):
                kinds[key[0]][key[1], key[2]] = record
        self.ensembles: dict[ObjectKey, EnsembleRecord] = kinds[ENSEMBLES.plural]
        self.nodes = tuple(kinds[NODES.plural].values())
        self.pods: dict[ObjectKey, PodRecord] = kinds[PODS.plural]
        self.own_pods: dict[str, dict[str, ManagedPod]] = defaultdict(dict)
        for (namespace, name), pod in self.pods.items():
            if pod.own is not None:
                self.own_pods[namespace][name] = pod.own
        self.uses = tuple(pod.use for pod in self.pods.values() if pod.use is not None)
        self.slices = tuple(kinds[SLICES.plural].values())
        self.taint_rules = tuple(kinds[TAINT_RULES.plural].values())
        self.claims = tuple(kinds[CLAIMS.plural].values())
        self.volumes: dict[ObjectKey, VolumeRecord] = {
            (volume.namespace, volume.claim): volume for volume in kinds[VOLUMES.plural].values()
        }
        """By claim."""
        quotas: dict[str, list[ResourceLimits]] = defaultdict(list)
        for (namespace, _), rules in kinds[QUOTAS.plural].items():
            quotas[namespace].append(rules)
        self.left = {namespace: merge_limits(rules).most for namespace, rules in quotas.items()}
        """By namespace, what its quotas leave of CPU, memory and GPUs."""
        self.refused: dict[str, dict[str, str]] = defaultdict(dict)
        """By the uid of an ensemble: node -> why it does not take its pods."""
        for (uid, node), why in state.get(REFUSED, {}).items():
            self.refused[uid][node] = why
        self.given_up: dict[str, dict[str, str]] = defaultdict(dict)
        for (namespace, pod), why in state.get(GIVEN_UP, {}).items():
            self.given_up[namespace][pod] = why
        profiles: dict[str, list[ProfileRecord]] = defaultdict(list)
        for (namespace, _), profile in sorted(kinds[PROFILES.plural].items()):
            profiles[namespace].append(profile)
        self.profiles = {namespace: tuple(found) for namespace, found in profiles.items()}
        self.files = {
            namespace: {record.uri: record.document.spec.model.sha256 for record in found if record.uri is not None}
            for namespace, found in profiles.items()
        }
        """By namespace, the digests of files by where they came from."""
        self.editions: dict[str | None, list[SpecRevisionRecord]] = defaultdict(list)
        """By the uid of their ensemble."""
        for edition in kinds[REVISIONS.plural].values():
            self.editions[edition.owner].append(edition)
        self.reached: Mapping[str, tuple[float, ...]] = state.get(REACHED, {})
        """By the uid of an ensemble."""
        self.learnt: str = state.get(LEARNT, "")
        self.static, self.fault = _parse_static_inventory(kinds[CONFIG_MAPS.plural])


def _parse_static_inventory(maps: Mapping[ObjectKey, Mapping[str, str]]) -> tuple[StaticInventory | None, str | None]:
    for (namespace, name), data in maps.items():
        try:
            return parse_static_inventory(data, f"ConfigMap {namespace}/{name}"), None
        except EnsembleError as error:
            return StaticInventory({}), str(error)
    return None, None
