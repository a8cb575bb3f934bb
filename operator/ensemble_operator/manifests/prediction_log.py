"""Gives a head pod access to the destination of its prediction log.

A claim is mounted. For an object store with a Secret, the server writes to a spool volume, and a sidecar uploads the
files. The container that runs the models therefore never sees the credentials, as with downloads.
"""

from __future__ import annotations

from ensemble_operator.inventory.usage import UPLOAD_CONTAINER
from ensemble_operator.manifests.container import build_container
from ensemble_operator.manifests.objects import Object, add_volume
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config import Serving
from ensemble_runtime.config.prediction_log import PredictionLog
from ensemble_runtime.errors import ManifestError

_FOLDER = "/var/log/predictions"
_VOLUME = "prediction-log"
_FIELD = "spec.serving.predictionLog.uri"
_SPOOL_MIB = 256
_UPLOAD_SECONDS = 10
"""The part of the termination grace period that is reserved for the last upload."""
_UPLOAD_MILLIS = 100
_LIBRARY_MIB = 192
"""The memory of PyArrow or of an object store's client."""


def resolve_log_in_pod(log: PredictionLog | None) -> PredictionLog | None:
    """Return the settings as the server sees them, with a mount path in place of a claim or of a store with a Secret.

    Raises:
        ManifestError: The destination is a local directory, whose files would be lost with the pod.
    """
    if log is None or (log.is_object_store and log.secret_name is None):
        return log
    if log.uri.startswith("file://"):
        raise ManifestError(f"{_FIELD}: got file://, expected pvc://CLAIM/path or an object store in a cluster")
    limit = _SPOOL_MIB if log.is_object_store else log.max_size_mib
    return log.model_copy(update={"uri": f"file://{_FOLDER}", "secret_name": None, "max_size_mib": limit})


def list_log_claims(serving: Serving) -> tuple[str, ...]:
    """Return the PersistentVolumeClaim of the prediction log, if there is one."""
    log = serving.prediction_log
    return (log.uri.split("/")[2],) if log is not None and log.uri.startswith("pvc://") else ()


def compute_writer_bytes(serving: Serving, *, has_transforms: bool) -> int:
    """Return the memory that the gateways need for logging: the buffer, its encoded copy and the libraries."""
    log = serving.prediction_log
    if log is None:
        return 0
    backlog_mib = serving.max_body_mib if has_transforms else 0  # items are kept until they are hashed
    return serving.gateway_count * (_LIBRARY_MIB + 2 * log.buffer_mib + backlog_mib) << 20


def compute_uploader_requests(serving: Serving) -> tuple[int, int]:
    """Return the millicores and bytes that the sidecar requests, or zeros if there is none."""
    log = serving.prediction_log
    if log is None or log.secret_name is None:
        return 0, 0
    return _UPLOAD_MILLIS, (_LIBRARY_MIB + 2 * log.buffer_mib) << 20


def add_log_destination(spec: Object, serving: Serving, settings: PodSettings) -> None:
    """Add the volume of the prediction log to the spec of a head pod, and the sidecar if the log has a Secret.

    Raises:
        ManifestError: The claim also holds models or the model cache.
    """
    log, claims = serving.prediction_log, list_log_claims(serving)
    mount: Object = {"name": _VOLUME, "mountPath": _FOLDER}
    if log is not None and claims:
        if any(volume.get("persistentVolumeClaim", {}).get("claimName") == claims[0] for volume in spec["volumes"]):
            raise ManifestError(
                f"{_FIELD}: claim '{claims[0]}' holds models or is in placement.volumes; use another claim for the log"
            )
        if path := "/".join(log.uri.split("/")[3:]).strip("/"):
            mount["subPath"] = path  # hides the rest of the volume
        add_volume(spec, {"persistentVolumeClaim": {"claimName": claims[0]}}, mount)
    elif log is not None and log.secret_name:
        # No `sizeLimit`, at which the kubelet would evict the pod. The server limits the spool.
        add_volume(spec, {"emptyDir": {}}, mount)
        uploader = _build_uploader(spec["containers"][0]["image"], serving, log, mount, settings)
        spec.setdefault("initContainers", []).append(uploader)
        spec["terminationGracePeriodSeconds"] += _UPLOAD_SECONDS


def _build_uploader(image: str, serving: Serving, log: PredictionLog, spool: Object, settings: PodSettings) -> Object:
    """Build the sidecar, which the kubelet stops after the server.

    It shares only the spool: in a shared home directory, a model could plant a configuration for the store's client.
    """
    millis, size = compute_uploader_requests(serving)
    amounts = {"cpu": f"{millis}m", "memory": f"{size >> 20}Mi"}
    # Equal requests and limits keep the pod's cores exclusive.
    resources = {"requests": amounts, "limits": dict(amounts)}
    arguments = ["upload", _FOLDER, log.uri]
    container = build_container(
        UPLOAD_CONTAINER, arguments, settings, image=image, resources=resources, mounts=[spool], secret=log.secret_name
    )
    return container | {"restartPolicy": "Always"}
