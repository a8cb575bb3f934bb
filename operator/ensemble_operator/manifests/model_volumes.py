"""Makes model files available in a pod, by downloading them or by mounting PersistentVolumeClaims.

Each Secret is given to one init container, which downloads the files that need it into the pod's cache. The container
that serves or profiles the models finds them there by digest and never sees a credential.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.manifests.objects import Object, dump_without_defaults
from ensemble_runtime.config import Member, ModelSource
from ensemble_runtime.config.explanation import BackgroundFile, Explanation
from ensemble_runtime.config.transforms.spec import TransformFile, TransformSpec, list_transform_files
from ensemble_runtime.config.verification import Verification

CACHE = "/var/cache/ensembles"
"""The mount path of the model cache."""
_CLAIMS = "/mnt/claims"
_PVC = "pvc://"


@dataclass(frozen=True, slots=True)
class FetchStep:
    """The downloads of one init container."""

    file: str
    """The key of its request in the ConfigMap."""
    secret: str | None
    request: str
    """The JSON request for `ensemble-runtime fetch`."""


def resolve_source_in_pod(source: ModelSource) -> ModelSource:
    """Return the source as the pod sees it, with claims replaced by mount paths and without a Secret."""
    return source.model_copy(update={"uri": resolve_uri_in_pod(source.uri), "secret_name": None})


def resolve_verification_in_pod(verification: Verification | None) -> Verification | None:
    """Return the samples file as the pod sees it; see `resolve_source_in_pod`."""
    if verification is None:
        return None
    return Verification(uri=resolve_uri_in_pod(verification.uri), sha256=verification.sha256)


def list_samples_to_fetch(spec: EnsembleSpec) -> list[Member]:
    """Return the samples file, if there is one, as a member for `plan_fetch_steps`."""
    return [] if spec.verification is None else [Member(name="verification", model=spec.verification.source)]


def resolve_explanation_in_pod(explanation: Explanation | None) -> Explanation | None:
    """Return the settings with the background file as the pod sees it; see `resolve_source_in_pod`."""
    if explanation is None:
        return None
    background = explanation.background
    return Explanation(background=BackgroundFile(uri=resolve_uri_in_pod(background.uri), sha256=background.sha256))


def list_background_to_fetch(spec: EnsembleSpec) -> list[Member]:
    """Return the background file, if there is one, as a member for `plan_fetch_steps`."""
    return [] if spec.explanation is None else [Member(name="background", model=spec.explanation.background.source)]


def resolve_transforms_in_pod(transforms: tuple[TransformSpec, ...] | None) -> tuple[TransformSpec, ...] | None:
    """Return the transforms with their files as the pod sees them; see `resolve_source_in_pod`."""
    if transforms is None:
        return None
    resolved = []
    for transform in transforms:
        files = {
            role: TransformFile(uri=resolve_uri_in_pod(file.uri), sha256=file.sha256)
            for role, file in (transform.files or {}).items()
        }
        resolved.append(transform.model_copy(update={"files": files or None}))
    return tuple(resolved)


def list_transform_files_to_fetch(transforms: tuple[TransformSpec, ...] | None) -> list[Member]:
    """Return the files of transforms as members for `plan_fetch_steps`."""
    sources = list_transform_files(transforms).values()
    return [Member(name=f"transform-file-{i}", model=source) for i, source in enumerate(sources)]


def resolve_uri_in_pod(uri: str) -> str:
    """Replace a claim by its mount path."""
    return f"file://{_CLAIMS}/{uri.removeprefix(_PVC)}" if uri.startswith(_PVC) else uri


def get_claim(uri: str) -> str | None:
    """Return the PersistentVolumeClaim that a URI names, if any."""
    return uri.removeprefix(_PVC).partition("/")[0] if uri.startswith(_PVC) else None


def plan_fetch_steps(members: Iterable[Member], *, unpinned: bool = False) -> tuple[FetchStep, ...]:
    """Group the members' downloads into init containers, one for each Secret and one for public files.

    Args:
        members: Members with their sources as written in the manifest.
        unpinned: Whether to include sources without a digest. The main container can find them in the cache only if
            the init containers record their digests.
    """
    groups: dict[str | None, list[Object]] = {}
    for member in members:
        for source in member.sources:
            if (unpinned or source.sha256 is not None) and not source.uri.startswith((_PVC, "file://")):
                plain = member.model_copy(update={"model": resolve_source_in_pod(source), "prepare": None})
                groups.setdefault(source.secret_name, []).append(dump_without_defaults(plain))
    ordered = sorted(groups.items(), key=lambda group: group[0] or "")
    return tuple(
        FetchStep(f"fetch-{i}.json", secret, json.dumps({"members": files}))
        for i, (secret, files) in enumerate(ordered)
    )


def resolve_member_in_pod(member: Member) -> Member:
    """Return the member with its sources as the pod sees them."""
    prepare = resolve_source_in_pod(member.prepare) if member.prepare else None
    return member.model_copy(update={"model": resolve_source_in_pod(member.model), "prepare": prepare})


def list_claims(sources: Iterable[ModelSource]) -> tuple[str, ...]:
    """Return the PersistentVolumeClaims that hold any of the files."""
    return tuple(sorted({claim for source in sources if (claim := get_claim(source.uri))}))


def list_ensemble_claims(spec: EnsembleSpec) -> tuple[str, ...]:
    """Return the PersistentVolumeClaims that an ensemble's pods mount for their models."""
    return list_claims(list_sources(spec))


def list_sources(spec: EnsembleSpec) -> list[ModelSource]:
    """Return all files of an ensemble: its models, its samples and background, and the files of its transforms."""
    sources = [source for member in spec.members for source in member.sources]
    if spec.combination.model is not None:
        sources.append(spec.combination.model)
    if spec.verification is not None:
        sources.append(spec.verification.source)
    if spec.explanation is not None:
        sources.append(spec.explanation.background.source)
    return [*sources, *list_transform_files(spec.transforms).values()]


def build_claim_volumes(claims: Iterable[str]) -> list[Object]:
    """Return the claims as read-only volumes, which pods can share and whose ownership the kubelet leaves alone."""
    return [
        {"name": f"claim-{i}", "persistentVolumeClaim": {"claimName": claim, "readOnly": True}}
        for i, claim in enumerate(claims)
    ]


def build_claim_mounts(claims: Iterable[str]) -> list[Object]:
    """Return the volume mounts of the claims."""
    return [
        {"name": f"claim-{i}", "mountPath": f"{_CLAIMS}/{claim}", "readOnly": True} for i, claim in enumerate(claims)
    ]
