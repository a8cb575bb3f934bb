"""Builds containers. Main containers, init containers and sidecars all get the installation's settings here."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_operator.manifests.objects import Object
from ensemble_operator.manifests.settings import PodSettings

_TMP = "/tmp"  # noqa: S108  # in the container, a volume of its own


def build_container(
    name: str,
    arguments: Sequence[str],
    settings: PodSettings,
    *,
    image: str,
    resources: Object,
    mounts: Sequence[Object],
    secret: str | None = None,
    has_gpus: bool = False,
) -> Object:
    """Build a container that runs `ensemble-runtime` and has the keys of `secret` as variables."""
    # The user ID has no passwd entry, and libraries look up the user's name and home.
    has_tmp = any(mount["mountPath"] == _TMP for mount in mounts)
    environment = {"HOME": _TMP if has_tmp else "/", "USER": "ensembles", **settings.network.to_environment()}
    if not has_gpus:
        # If the NVIDIA container runtime is the default, it would otherwise expose all GPUs of the node.
        environment["NVIDIA_VISIBLE_DEVICES"] = "void"
    return {
        "name": name,
        "image": image,
        "imagePullPolicy": settings.pull_policy,
        "command": ["ensemble-runtime", *arguments],
        "env": [{"name": variable, "value": value} for variable, value in environment.items()],
        **({"envFrom": [{"secretRef": {"name": secret}}]} if secret else {}),
        "resources": resources,
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "readOnlyRootFilesystem": True,
        },
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": list(mounts),
    }
