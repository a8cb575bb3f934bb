"""Metadata and ownership that all objects of an ensemble have in common."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ensemble_operator.api.ensemble import API_VERSION, InferenceEnsemble
from ensemble_runtime.config import Partition

# Names of the objects that an ensemble owns: deterministic, so that a retry creates no duplicates.


MAX_NAME = 63
"""Of a label value, a Service and a pod's host name; so no name here is longer."""
_NAME_HASH_DIGITS = 8


def make_pod_name(ensemble: str, copy_hash: str, copy: int, shard: int) -> str:
    """Pod of one shard of one copy; `copy_hash` tells the copy's plan and revision (see `revision.copy_hash`)."""
    return append_suffix(ensemble, f"-{copy_hash}-{copy}-{shard}")


def make_config_map_name(ensemble: str, content_hash: str) -> str:
    """ConfigMap that holds one RuntimeConfig."""
    return append_suffix(ensemble, f"-config-{content_hash}")


def make_shards_name(ensemble: str) -> str:
    """Headless Service through which the shards of a copy find each other."""
    return append_suffix(ensemble, "-shards")


def make_token_name(ensemble: str) -> str:
    """Secret that the shards of an ensemble authenticate with."""
    return append_suffix(ensemble, "-token")


def make_profiling_name(
    model: str, device_type: str, precision: str, node_kind: str, partition: Partition | None = None, terms: str = ""
) -> str:
    """Pod that measures a model (its digest, or its address where that is not known) on a type of device, or a pair.

    `terms` tells apart who measures the same otherwise; without them it is the name of the ModelProfile.
    """
    split = () if partition is None else (partition.objective, partition.latency_ms)
    return f"profile-{hash_json((model, device_type, precision, node_kind, *split, *filter(None, (terms,))), 12)}"


def append_suffix(ensemble: str, suffix: str) -> str:
    """The ensemble's name with a suffix; a name too long for that ends in a hash of itself instead."""
    room = MAX_NAME - len(suffix)
    if len(ensemble) <= room:
        return ensemble + suffix
    return f"{ensemble[: room - _NAME_HASH_DIGITS - 1].rstrip('-')}-{hash_json(ensemble, _NAME_HASH_DIGITS)}{suffix}"


def hash_json(content: object, digits: int) -> str:
    """The first hexadecimal digits of the SHA-256 of plain data, whatever the order of its keys."""
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()[:digits]


Object = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Owner:
    """The ensemble that objects belong to: the garbage collector deletes them with it."""

    name: str
    namespace: str
    uid: str

    @staticmethod
    def of(ensemble: InferenceEnsemble, uid: str) -> Owner:
        """The ensemble as an owner; its uid is not part of the manifest."""
        return Owner(ensemble.metadata.name, ensemble.metadata.namespace, uid)

    def metadata(self, name: str, labels: Mapping[str, str], annotations: Mapping[str, str] | None = None) -> Object:
        """Metadata of an object that the ensemble owns."""
        reference = {
            "apiVersion": API_VERSION,
            "kind": "InferenceEnsemble",
            "name": self.name,
            "uid": self.uid,
            "controller": True,
            "blockOwnerDeletion": False,  # true would need a right to update finalizers, and there are none to wait for
        }
        metadata: Object = {
            "name": name,
            "namespace": self.namespace,
            "labels": dict(labels),
            "ownerReferences": [reference],
        }
        return metadata | ({"annotations": dict(annotations)} if annotations else {})


def build_config_map(metadata: Object, data: Mapping[str, str]) -> Object:
    """An immutable ConfigMap: kubelets need not watch it."""
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "immutable": True, "data": dict(data)}


def hash_config_data(data: Mapping[str, str]) -> str:
    """Hash of a ConfigMap's content, for its name."""
    return hash_json(dict(data), 10)
