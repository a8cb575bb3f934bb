"""Environment variables, volumes and mounts of an ensemble's pods, as subsets of Kubernetes' types.

These models reject what no cluster allows. `TenantPolicy` has the limits that an administrator can change.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from pathlib import PurePosixPath
from typing import Annotated, Literal, Self

from pydantic import Field, StringConstraints, model_validator

from ensemble_operator.api.contradiction import refuse
from ensemble_runtime.config import ObjectName, Schema, base
from ensemble_runtime.util.trust import BUNDLE_VARIABLES

_RESERVED_VARIABLES = (
    *("HOME", "USER", "XDG_CACHE_HOME", "ENSEMBLE_*", "ENSEMBLES_*", "KUBERNETES_*", "JOB_COMPLETION_INDEX"),
    # The plan decides which GPUs and how many threads a process gets.
    *("NVIDIA_*", "CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "CUDA_MPS_*"),
    *("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"),
    # The administrator decides how pods reach the network.
    *("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_DIR", *BUNDLE_VARIABLES),
)
_RESERVED_FOLDERS = (
    *("/etc/ensemble*", "/tmp", "/var/cache", "/var/log", "/mnt/claims", "/opt/ensembles"),  # noqa: S108  # in the pod
    # The NVIDIA container toolkit can read the GPUs to expose from mounts below /var/run.
    *("/dev", "/proc", "/sys", "/run", "/var/run"),
)
USER_VOLUME_PREFIX = "user-"
"""Precedes the names of the spec's volumes in a pod, so that they cannot collide with ours."""

Quantity = Annotated[str, StringConstraints(pattern=r"^[0-9]+(\.[0-9]+)?(m|k|Ki|Mi|Gi|Ti|M|G|T)?$", max_length=32)]
_SEGMENT = r"\.?[-A-Za-z0-9_][-A-Za-z0-9_.]*"
"""A file name other than `.` and `..`."""
MountPath = Annotated[str, StringConstraints(pattern=rf"^(/{_SEGMENT})+/?$", max_length=256)]
_RelativePath = Annotated[str, StringConstraints(pattern=rf"^{_SEGMENT}(/{_SEGMENT})*$", max_length=256)]
_VolumeName = Annotated[
    str, StringConstraints(pattern=r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$", max_length=63 - len(USER_VOLUME_PREFIX))
]
_Key = Annotated[str, StringConstraints(pattern=r"^[-._A-Za-z0-9]+$", max_length=253)]
_AttributeName = Annotated[str, StringConstraints(pattern=r"^[-._/A-Za-z0-9]+$", max_length=253)]
_AttributeValue = Annotated[str, StringConstraints(max_length=4096)]
_FIELD_PATH = (
    r"^(metadata\.(name|namespace|uid|(labels|annotations)\['[-A-Za-z0-9_./]+'\])"
    r"|spec\.(nodeName|serviceAccountName)|status\.(hostIP|podIP)s?)$"
)


class KeySelector(Schema):
    """A key of a ConfigMap or of a Secret."""

    name: ObjectName = Field(description="Name of the object.")
    key: _Key = Field(description="Key to read.")
    optional: bool | None = base.optional("Whether it may be missing.")


class FieldSelector(Schema):
    """A field of the pod."""

    field_path: str = Field(pattern=_FIELD_PATH, max_length=350, description="The field, such as `spec.nodeName`.")


def is_reserved_variable(name: str) -> bool:
    """Return whether only the operator sets a variable. Python reads the proxy variables in any case."""
    return any(fnmatchcase(name.upper(), pattern) for pattern in _RESERVED_VARIABLES)


class EnvVarSource(Schema):
    """The source of a variable's value."""

    config_map_key_ref: KeySelector | None = base.optional("A key of a ConfigMap.")
    secret_key_ref: KeySelector | None = base.optional("A key of a Secret that the administrator allows.")
    field_ref: FieldSelector | None = base.optional("A field of the pod.")

    @model_validator(mode="after")
    def _check_source(self) -> Self:
        _require_one(configMapKeyRef=self.config_map_key_ref, secretKeyRef=self.secret_key_ref, fieldRef=self.field_ref)
        return self


class EnvVar(Schema):
    """An environment variable."""

    name: str = Field(pattern=r"^[A-Za-z_][A-Za-z0-9_]*$", max_length=128, description="Name of the variable.")
    value: str | None = base.optional("Its value.", max_length=4096)
    value_from: EnvVarSource | None = base.optional("The source of its value.")

    @model_validator(mode="after")
    def _check_variable(self) -> Self:
        if is_reserved_variable(self.name):
            refuse([(("name",), f"got '{self.name}', which is reserved for the operator; remove it")])
        if self.value is not None and self.value_from is not None:
            refuse([(("valueFrom",), "cannot be combined with `value`; remove one of them")])
        return self


class KeyToPath(Schema):
    """The file for one key of a ConfigMap or of a Secret."""

    key: _Key = Field(description="Key to mount.")
    path: _RelativePath = Field(description="Path of its file in the volume.")


class _KeysVolume(Schema):
    items: tuple[KeyToPath, ...] | None = base.optional("Keys to mount. Default: all.", max_length=64)
    default_mode: int | None = base.optional("Permissions of the files.", ge=0, le=0o777)
    optional: bool | None = base.optional("Whether the object may be missing.")


class ConfigMapVolume(_KeysVolume):
    """A ConfigMap as a volume."""

    name: ObjectName = Field(description="Name of the ConfigMap.")


class SecretVolume(_KeysVolume):
    """A Secret as a volume."""

    secret_name: ObjectName = Field(description="Name of the Secret.")


class ClaimVolume(Schema):
    """A PersistentVolumeClaim as a volume."""

    claim_name: ObjectName = Field(description="Name of the claim.")
    read_only: bool | None = base.optional("Default: true. Set false for the files that saved functions write.")

    @property
    def is_writable(self) -> bool:
        """Whether the pods may write to the claim."""
        return self.read_only is False


class EmptyDirVolume(Schema):
    """A scratch directory that lives as long as the pod."""

    medium: Literal["Memory"] | None = base.optional("Memory counts against the pod's limit. Default: the node's disk.")
    size_limit: Quantity | None = base.optional("Maximum size.")


class SecretReference(Schema):
    """A Secret of the ensemble's namespace."""

    name: ObjectName = Field(description="Name of the Secret.")


class CsiVolume(Schema):
    """An ephemeral volume of a CSI driver, such as a Secrets Store or a bucket."""

    driver: str = Field(
        pattern=r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$",
        max_length=63,
        description="A driver that the administrator allows.",
    )
    volume_attributes: dict[_AttributeName, _AttributeValue] | None = base.optional(
        "Settings of the driver.", max_length=32
    )
    node_publish_secret_ref: SecretReference | None = base.optional(
        "A Secret with the driver's credentials, which the administrator allows."
    )
    fs_type: _Key | None = base.optional("Type of the file system.")
    read_only: bool | None = base.optional("Default: true. Set false for the files that saved functions write.")

    @property
    def is_writable(self) -> bool:
        """Whether the pods may write to the volume."""
        return self.read_only is False


class Volume(Schema):
    """A volume with exactly one source. Host paths and ServiceAccount tokens are not among them."""

    name: _VolumeName = Field(description="Name that `volumeMounts` refers to.")
    config_map: ConfigMapVolume | None = base.optional("A ConfigMap.")
    secret: SecretVolume | None = base.optional("A Secret that the administrator allows.")
    persistent_volume_claim: ClaimVolume | None = base.optional("A PersistentVolumeClaim.")
    empty_dir: EmptyDirVolume | None = base.optional("A scratch directory.")
    csi: CsiVolume | None = base.optional("A volume of a CSI driver that the administrator allows.")

    @model_validator(mode="after")
    def _check_source(self) -> Self:
        _require_one(
            configMap=self.config_map,
            secret=self.secret,
            persistentVolumeClaim=self.persistent_volume_claim,
            emptyDir=self.empty_dir,
            csi=self.csi,
        )
        return self


class VolumeMount(Schema):
    """The place of a volume in the container."""

    name: _VolumeName = Field(description="Name of an entry of `volumes`.")
    mount_path: MountPath = Field(description="Absolute path in the container.")
    sub_path: _RelativePath | None = base.optional("Part of the volume to mount.")
    read_only: bool | None = base.optional("Whether a writable volume is mounted read-only.")

    @model_validator(mode="after")
    def _check_path(self) -> Self:
        parts = PurePosixPath(self.mount_path).parts
        for folder in _RESERVED_FOLDERS:
            # The comparison ends with the shorter path, so it covers both parents and children.
            if all(map(fnmatchcase, parts, PurePosixPath(folder).parts)):
                message = f"got '{self.mount_path}', which overlaps the reserved {folder}; use a path below /data"
                refuse([(("mountPath",), message)])
        return self


def _require_one(**sources: object) -> None:
    count = sum(source is not None for source in sources.values())
    if count != 1:
        refuse([((), f"got {count} sources, expected exactly one of {', '.join(sources)}")])
