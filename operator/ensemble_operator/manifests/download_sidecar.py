"""Adds the sidecars that download private files for in-place updates, one for each Secret.

A sidecar can write only the model cache. In a shared home directory, a model could plant a configuration for the
store's client.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.rollout import Strategy
from ensemble_operator.inventory.usage import DOWNLOAD_CONTAINER
from ensemble_operator.manifests.container import build_container
from ensemble_operator.manifests.model_volumes import CACHE
from ensemble_operator.manifests.objects import Object
from ensemble_operator.manifests.pod import CONFIG_FILE, CONFIG_FOLDER, UPDATE_PATH
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config.rollouts.updates import SIDECARS_VARIABLE, list_fitted_files, list_version_files

_MILLIS = 100
_MEMORY_MIB = 384
"""An object store's client with its read-ahead buffers."""
_SHARED_VOLUMES = ("config", "update", "cache")


def select_download_secrets(spec: EnsembleSpec, *, is_head: bool = True) -> dict[str, str]:
    """Return the Secrets that new pods get sidecars for, by the keys of `list_version_files`."""
    sources = list_version_files(spec)
    if not is_head:
        for key in list_fitted_files(spec):
            del sources[key]
    secrets = {key: source.secret_name for key, source in sources.items() if source.secret_name}
    is_needed = bool(secrets) and _can_replace_models_in_place(spec) and not spec.devices.simulated
    return secrets if is_needed else {}


def _can_replace_models_in_place(spec: EnsembleSpec) -> bool:
    rollout = spec.rollout
    if rollout.in_place is False or rollout.strategy is not Strategy.ROLLING_UPDATE:
        return False
    if rollout.reserves_for_updates:
        return True
    # A pickled transform is refitted with all models, whose second copy fits only in memory that the spec reserves.
    return not any(transform.allow_pickle for transform in spec.transforms or ())


def compute_download_requests(secrets: Mapping[str, str]) -> tuple[int, int]:
    """Return the millicores and bytes that a pod's sidecars request together."""
    count = len(set(secrets.values()))
    return count * _MILLIS, count * _MEMORY_MIB * 2**20


def add_download_sidecars(spec: Object, secrets: Mapping[str, str], settings: PodSettings) -> None:
    """Add the sidecars to the spec of a pod that has its update volume, and give the server their addresses."""
    server = spec["containers"][0]
    addresses: dict[str, str] = {}
    for index, secret in enumerate(sorted(set(secrets.values()))):
        name = f"{DOWNLOAD_CONTAINER}-{index}"
        files = [file for file in secrets if secrets[file] == secret]
        addresses |= dict.fromkeys(files, name)
        spec.setdefault("initContainers", []).append(_build_sidecar(name, secret, files, server, settings))
    if addresses:
        server["env"].append({"name": SIDECARS_VARIABLE, "value": json.dumps(addresses)})


def _build_sidecar(name: str, secret: str, files: list[str], server: Object, settings: PodSettings) -> Object:
    options = ["--cache", CACHE, "--address", name, *(f"--file={file}" for file in files)]
    amounts = {"cpu": f"{_MILLIS}m", "memory": f"{_MEMORY_MIB}Mi"}
    container = build_container(
        name,
        ["fetch-updates", *options, "--updates", UPDATE_PATH, f"{CONFIG_FOLDER}/{CONFIG_FILE}"],
        settings,
        image=server["image"],
        resources={"requests": amounts, "limits": dict(amounts)},  # equal amounts keep the pod's cores exclusive
        mounts=[dict(mount) for mount in server["volumeMounts"] if mount["name"] in _SHARED_VOLUMES],
        secret=secret,
    )
    return container | {"restartPolicy": "Always"}
