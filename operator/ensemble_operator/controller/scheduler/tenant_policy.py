"""Checks a spec against what the administrator allows its author: code, variables, mounts, Secrets and CSI drivers.

These are allow lists, because too many variables and paths make the loader, Python or some library run code.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import PurePosixPath

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.placement import Placement
from ensemble_operator.controller.decision import Blocker, BlockReason
from ensemble_operator.controller.settings import Settings, split_list
from ensemble_operator.manifests.model_volumes import list_sources

_ALLOWED_VARIABLES = (
    *("TZ", "MALLOC_ARENA_MAX", "CUDA_MODULE_LOADING", "PYTORCH_CUDA_ALLOC_CONF"),
    *("OTEL_SERVICE_NAME", "OTEL_RESOURCE_ATTRIBUTES", "OTEL_EXPORTER_OTLP_HEADERS"),
    *("AWS_REGION", "AWS_DEFAULT_REGION", "AWS_ENDPOINT_URL", "AZURE_STORAGE_ACCOUNT_NAME", "HF_ENDPOINT"),
)
_ALLOWED_FOLDERS = ("/data", "/mnt")


@dataclass(frozen=True, slots=True)
class TenantPolicy:
    """The administrator's limits. In every name but that of a folder, `*` matches any text."""

    custom_code_namespaces: tuple[str, ...] = ()
    allow_pickle: bool = True
    """Whether pickles may be loaded where custom code is not allowed."""
    variables: tuple[str, ...] = ()
    """In addition to the built-in ones, as are `folders`."""
    folders: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    secret_namespaces: tuple[str, ...] = ()
    """The namespaces whose ensembles may use any of their Secrets."""
    writable_claims: tuple[str, ...] = ()
    csi_drivers: tuple[str, ...] = ()

    @classmethod
    def from_settings(cls, settings: Settings) -> TenantPolicy:
        """Return the policy of an installation."""
        namespaces = "*" if settings.allow_custom_code else settings.custom_code_namespaces
        return cls(
            custom_code_namespaces=split_list(namespaces),
            allow_pickle=settings.allow_pickle,
            variables=split_list(settings.placement_env),
            folders=split_list(settings.placement_mount_paths),
            secrets=split_list(settings.placement_secrets),
            secret_namespaces=split_list(settings.placement_secret_namespaces),
            writable_claims=split_list(settings.placement_writable_claims),
            csi_drivers=split_list(settings.placement_csi_drivers),
        )

    def find_violation(self, namespace: str, spec: EnsembleSpec) -> Blocker | None:
        """Return why a spec may get no pods in a namespace, or None if it is allowed."""
        messages = [
            *self._check_csi_drivers(spec.placement),
            *self._check_secrets(namespace, spec),
            *self._check_claims(spec.placement),
        ]
        # An author who may choose the image can already set any variable and add any file.
        if not _is_listed(namespace, self.custom_code_namespaces):
            fields = spec.custom_code_fields + (() if self.allow_pickle else spec.pickle_fields)
            if fields:
                message = f"{fields[0]}: this cluster does not allow custom code in namespace {namespace}"
                return Blocker(BlockReason.CUSTOM_CODE, message)
            messages += self._check_variables(spec.placement)
            messages += self._check_mounts(spec.placement)
        return Blocker(BlockReason.PLACEMENT, f"spec.placement.{messages[0]}") if messages else None

    def _check_variables(self, placement: Placement) -> Iterator[str]:
        for i, variable in enumerate(placement.env or ()):
            if not _is_listed(variable.name, _ALLOWED_VARIABLES + self.variables):
                yield f"env[{i}].name: {_explain_unlisted(variable.name, 'env')}"

    def _check_mounts(self, placement: Placement) -> Iterator[str]:
        for i, mount in enumerate(placement.volume_mounts or ()):
            path = PurePosixPath(mount.mount_path)
            if not any(map(path.is_relative_to, _ALLOWED_FOLDERS + self.folders)):
                yield f"volumeMounts[{i}].mountPath: {_explain_unlisted(mount.mount_path, 'mountPaths')}"

    def _check_claims(self, placement: Placement) -> Iterator[str]:
        """Any claim may be read. One that is written could hold the models or the data of other workloads."""
        for i, volume in enumerate(placement.volumes or ()):
            claim = volume.persistent_volume_claim
            if claim is None or not claim.is_writable:
                continue
            if not _is_listed(claim.claim_name, self.writable_claims):
                field = f"volumes[{i}].persistentVolumeClaim, with `readOnly: false`"
                yield f"{field}: {_explain_unlisted(claim.claim_name, 'writableClaims')}"

    def _check_csi_drivers(self, placement: Placement) -> Iterator[str]:
        """A driver runs with its own privileges, and the author chooses its attributes."""
        for i, volume in enumerate(placement.volumes or ()):
            if volume.csi is not None and not _is_listed(volume.csi.driver, self.csi_drivers):
                yield f"volumes[{i}].csi.driver: {_explain_unlisted(volume.csi.driver, 'csiDrivers')}"

    def _check_secrets(self, namespace: str, spec: EnsembleSpec) -> Iterator[str]:
        for field, secret in _list_secrets(spec.placement):
            if secret in _list_storage_secrets(spec):
                yield f"{field}: got '{secret}', a storage Secret, which must not reach the models; use another one"
            elif not (_is_listed(secret, self.secrets) or _is_listed(namespace, self.secret_namespaces)):
                alternative = f"or namespace {namespace} to placementPolicy.secretNamespaces"
                yield f"{field}: {_explain_unlisted(secret, 'secrets')}, {alternative}"


def _list_secrets(placement: Placement) -> Iterator[tuple[str, str]]:
    """Yield the field and the name of each Secret that the placement gives to the models' container or its volumes."""
    for i, variable in enumerate(placement.env or ()):
        if variable.value_from and variable.value_from.secret_key_ref:
            yield f"env[{i}].valueFrom.secretKeyRef.name", variable.value_from.secret_key_ref.name
    for i, volume in enumerate(placement.volumes or ()):
        if volume.secret:
            yield f"volumes[{i}].secret.secretName", volume.secret.secret_name
        if volume.csi and volume.csi.node_publish_secret_ref:
            yield f"volumes[{i}].csi.nodePublishSecretRef.name", volume.csi.node_publish_secret_ref.name


def _list_storage_secrets(spec: EnsembleSpec) -> set[str | None]:
    secrets = {source.secret_name for source in list_sources(spec)}
    if spec.serving.prediction_log is not None:
        secrets.add(spec.serving.prediction_log.secret_name)
    return secrets


def _is_listed(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _explain_unlisted(name: str, helm_value: str) -> str:
    remedy = f"remove it, or ask the administrator to add it to the Helm value placementPolicy.{helm_value}"
    return f"got '{name}', which this cluster does not allow; {remedy}"
