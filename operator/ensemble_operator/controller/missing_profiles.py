"""Which profiles are missing, and which device each is measured on."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from itertools import pairwise

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.decision import MissingProfile, ProfileKey
from ensemble_operator.controller.ledger import Ledger
from ensemble_operator.controller.pending_pods import awaited_pool
from ensemble_operator.controller.records import ManagedPod
from ensemble_operator.inventory.constraints import NodeConstraints, explain_unschedulable
from ensemble_operator.inventory.cpu import MILLIS
from ensemble_operator.inventory.device import Device
from ensemble_operator.manifests.objects import make_profiling_name
from ensemble_operator.manifests.profiling import hash_profiling_inputs
from ensemble_operator.manifests.resources import TORCH_BYTES
from ensemble_operator.planner.pairs import pair_type, possible_pair_types
from ensemble_operator.profiles.table import ProfileTable
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.config.sizes import GPU_CELL_BYTES

DevicePair = tuple[Device, Device]
"""Of one node, the scarce one first."""
Place = tuple[str, str]
"""Namespace and name."""


def profiling_pod_name(want: ProfileKey, terms: str = "") -> str:
    """Name of the pod that measures a profile under such terms."""
    model, device_type, precision, partition = want
    return make_profiling_name(model, device_type, precision, "", partition, terms)


def model_profile_name(want: ProfileKey, row_bytes: int | None) -> str:
    """Name of the ModelProfile that was measured with such rows; the first release did not note them."""
    return profiling_pod_name(want, "" if row_bytes is None else f"{row_bytes}B")


def find_missing_profiles(
    spec: EnsembleSpec,
    digests: Mapping[str, str],
    devices: Iterable[Device],
    table: ProfileTable,
    given_up: Mapping[str, str],
    pods: Mapping[str, ManagedPod],
    pairs: Container[str],
) -> tuple[MissingProfile, ...]:
    """Members without a single usable point on a type that they may run on, or on a pair that they may share.

    Whole cells need profiles of every type; pairs are measured where there is one, and are not waited for otherwise.
    Who writes a profile by hand for some batch sizes means those: the others are not measured.

    Args:
        spec: The ensemble's.
        digests: Model digest of each member, as far as known.
        devices: One of each kind that it may use.
        table: The profiles of its namespace.
        given_up: Pods that are not tried now, by name, and why.
        pods: Pods of ours in its namespace.
        pairs: Types of pairs of which one is free, or being measured on.
    """
    found: dict[ProfileKey, MissingProfile] = {}
    for member in spec.members:
        digest = digests.get(member.name)
        able = [device for device in devices if device.kind in member.device_kinds]
        split = [type_ for type_ in possible_pair_types(able) if type_ in pairs and member.partition is not None]
        wholes = ((device.type, None) for device in able)
        for type_, partition in (*wholes, *((type_, member.partition) for type_ in split)):
            profile = table.get(digest, type_, member.precision.value, partition) if digest else None
            if profile is None or not any(p.batch_size in member.batch_sizes for p in profile.points):
                want = (digest or member.model.uri, type_, member.precision.value, partition)
                name = profiling_pod_name(want, hash_profiling_inputs(spec, member))
                pod = pods.get(name)
                pool = awaited_pool(pod) if pod is not None else None
                trouble = pod.trouble if pod is not None and pool is None else None
                one = MissingProfile(
                    want, member.name, None, given_up.get(name), pod is not None, trouble, pool, pod=name
                )
                found.setdefault(want, one)
    return tuple(found.values())


def find_free_pairs(left: Ledger, terms: NodeConstraints) -> dict[str, DevicePair]:
    """Of each type of pairs the first that is free; a GPU's has a core for itself besides. No node comes for a pair."""
    found: dict[str, DevicePair] = {}
    for name, node in sorted(left.nodes.items()):
        if node.pool is not None or explain_unschedulable(node, terms) is not None:
            continue
        kinds = left.kinds(name, terms, MILLIS if DeviceKind.GPU in terms.kinds else 0, GPU_CELL_BYTES + TORCH_BYTES)
        some = {kind: min(count, 1 if kind.kind is DeviceKind.GPU else 2) for kind, count in kinds.items()}
        here = left.draw(name, some, terms)
        cores = [device for device in here if device.kind is DeviceKind.CPU]
        gpus = [device for device in here if device.kind is not DeviceKind.CPU]
        for first, second in zip(gpus, cores[:1] * len(gpus), strict=False) if gpus else pairwise(cores):
            found.setdefault(pair_type(first.type, second.type), (first, second))
    return found


class ProfilingDevices:
    """Assigns free devices to measurements: each device once, and one device to a profile."""

    def __init__(self, left: Ledger) -> None:
        """`left`: devices that are free and that no ensemble waits for."""
        self._left = left.clone()
        self._chosen: dict[Place, Device] = {}
        self._pairs: dict[Place, DevicePair] = {}

    def device_for(
        self, place: Place, want: ProfileKey, kinds: Iterable[Device], terms: NodeConstraints
    ) -> Device | None:
        """The device that a profile is measured on; None where none is free.

        Args:
            place: Namespace and name of the pod that measures it.
            want: The profile.
            kinds: One device of each kind that the ensemble may use.
            terms: Which nodes it may use.
        """
        if place not in self._chosen and (device := self._free(want[1], terms)) is not None:
            self._left.take([device])
            self._chosen[place] = device
        # Pods seldom request all the memory that comes with their cores: the scheduler may still find room.
        cores = (d for d in kinds if d.type == want[1] and d.kind is DeviceKind.CPU)
        return self._chosen.get(place) or next(cores, None)

    def spare(self, want: ProfileKey, terms: NodeConstraints) -> Device | None:
        """A device that is free, of a node that is there, for what nobody waits for."""
        device = self._free(want[1], terms)
        return device if device is not None and not device.awaits else None

    def pair_for(self, place: Place, want: ProfileKey, terms: NodeConstraints) -> DevicePair | None:
        """The same of a pair; None also where the profile is of a single device."""
        if place not in self._pairs and (pair := find_free_pairs(self._left, terms).get(want[1])) is not None:
            self._left.take(pair)
            self._pairs[place] = pair
        return self._pairs.get(place)

    def _free(self, kind: str, terms: NodeConstraints) -> Device | None:
        # A node comes for a measurement only where no device is free on those that are there.
        for name, node in sorted(self._left.nodes.items(), key=lambda item: (item[1].pool is not None, item[0])):
            if explain_unschedulable(node, terms) is None:
                of_kind = {k: 1 for k in self._left.kinds(name, terms) if k.type == kind}
                for device in self._left.draw(name, of_kind, terms):
                    return device
        return None
