"""Names, metadata and ownership of an ensemble's objects. Names are deterministic, so retries create no duplicates."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ensemble_operator.api.ensemble import API_VERSION, InferenceEnsemble
from ensemble_operator.profiles.table import ProfileKey
from ensemble_runtime.config import Schema

MAX_NAME = 63
"""The length limit of label values, Service names and host names, which all names here respect."""
_NAME_HASH_DIGITS = 8


def make_pod_name(ensemble: str, copy_hash: str, copy: int, shard: int) -> str:
    """Return the name of the pod for one shard of one replica. `copy_hash` comes from `revision.hash_replica`."""
    return append_suffix(ensemble, f"-{copy_hash}-{copy}-{shard}")


def make_config_map_name(ensemble: str, content_hash: str) -> str:
    """Return the name of the ConfigMap that holds one RuntimeConfig."""
    return append_suffix(ensemble, f"-config-{content_hash}")


def make_shards_name(ensemble: str) -> str:
    """Return the name of the headless Service through which a head finds its shards."""
    return append_suffix(ensemble, "-shards")


def make_token_name(ensemble: str) -> str:
    """Return the name of the Secret that shards authenticate with."""
    return append_suffix(ensemble, "-token")


def make_profiling_name(key: ProfileKey, terms: str = "") -> str:
    """Return the name of the pod that profiles a model (by digest, or else by URI) on a device type or pair.

    `terms` distinguishes pods that profile the same model under other conditions. Without it, the result is the name of
    the ModelProfile.
    """
    model, device_type, precision, partition = key
    node_kind = ""  # part of the names that earlier releases stored
    split = () if partition is None else (partition.objective, partition.latency_ms)
    return f"profile-{hash_json((model, device_type, precision, node_kind, *split, *filter(None, (terms,))), 12)}"


def append_suffix(ensemble: str, suffix: str) -> str:
    """Append a suffix to the ensemble's name. A name that is too long is truncated and followed by its hash."""
    length = MAX_NAME - len(suffix)
    if len(ensemble) <= length:
        return ensemble + suffix
    return f"{ensemble[: length - _NAME_HASH_DIGITS - 1].rstrip('-')}-{hash_json(ensemble, _NAME_HASH_DIGITS)}{suffix}"


def hash_json(content: object, digits: int) -> str:
    """Return the first hexadecimal digits of the SHA-256 of JSON data, independent of key order."""
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()[:digits]


Object = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Owner:
    """The ensemble that owns objects. The garbage collector deletes them together with it."""

    name: str
    namespace: str
    uid: str

    @staticmethod
    def of(ensemble: InferenceEnsemble, uid: str) -> Owner:
        """Create the owner from an ensemble and its UID, which is not part of the manifest."""
        return Owner(ensemble.metadata.name, ensemble.metadata.namespace, uid)

    def metadata(self, name: str, labels: Mapping[str, str], annotations: Mapping[str, str] | None = None) -> Object:
        """Return the metadata of an object that the ensemble owns."""
        reference = {
            "apiVersion": API_VERSION,
            "kind": "InferenceEnsemble",
            "name": self.name,
            "uid": self.uid,
            "controller": True,
            "blockOwnerDeletion": False,  # true would need RBAC permission to update finalizers, which we do not use
        }
        metadata: Object = {
            "name": name,
            "namespace": self.namespace,
            "labels": dict(labels),
            "ownerReferences": [reference],
        }
        return metadata | ({"annotations": dict(annotations)} if annotations else {})


def build_config_map(metadata: Object, data: Mapping[str, str]) -> Object:
    """Build an immutable ConfigMap, which kubelets need not watch."""
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "immutable": True, "data": dict(data)}


def add_volume(spec: Object, source: Object, mount: Object) -> None:
    """Add a volume to a pod spec, and mount it in the main container. The volume takes its name from `mount`."""
    spec["volumes"].append({"name": mount["name"], **source})
    spec["containers"][0]["volumeMounts"].append(mount)


def mount_secret(spec: Object, volume: str, secret: str, folder: str) -> None:
    """Mount a Secret read-only in the main container of a pod spec."""
    source = {"secret": {"secretName": secret, "defaultMode": 0o440}}
    add_volume(spec, source, {"name": volume, "mountPath": folder, "readOnly": True})


def dump_without_defaults(model: Schema, **options: Any) -> Object:
    """Return a model as JSON data without default values, so that a field added later changes no hash."""
    return model.model_dump(mode="json", by_alias=True, exclude_defaults=True, **options)
