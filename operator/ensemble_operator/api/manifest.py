"""Parses and validates manifests, reporting all errors at once."""

from __future__ import annotations

import json
import posixpath
from collections.abc import Iterator, Set
from dataclasses import dataclass, replace
from typing import TypeVar
from urllib.parse import unquote, urlsplit

import yaml
from pydantic import ValidationError

from ensemble_operator.api.contradiction import Path
from ensemble_operator.api.document import Document, Fault, documents
from ensemble_operator.api.ensemble import TO_EVALUATE, EnsembleSpec, InferenceEnsemble
from ensemble_operator.api.faults import explain
from ensemble_operator.api.pasted_text import find_pasting_faults
from ensemble_operator.api.plugins import check_plugin_names
from ensemble_operator.api.profile import ModelProfile
from ensemble_runtime.config import ModelSource, Serving
from ensemble_runtime.config.explanation import BackgroundFile, Explanation
from ensemble_runtime.config.prediction_log import PredictionLog
from ensemble_runtime.config.transforms.spec import TransformFile, TransformSpec
from ensemble_runtime.config.verification import Verification
from ensemble_runtime.errors import ManifestError

_KINDS: dict[str, type[InferenceEnsemble | ModelProfile]] = {
    "InferenceEnsemble": InferenceEnsemble,
    "ModelProfile": ModelProfile,
}
_MAX_FAULTS = 50


@dataclass(frozen=True)
class Manifest:
    """The contents of a manifest file: an ensemble and its profiles."""

    ensemble: InferenceEnsemble
    profiles: tuple[ModelProfile, ...]


def update_spec(manifest: Manifest, **changes: object) -> Manifest:
    """Return a manifest with some fields of its ensemble's spec replaced, without validation."""
    spec = manifest.ensemble.spec.model_copy(update=changes)
    return replace(manifest, ensemble=manifest.ensemble.model_copy(update={"spec": spec}))


def load_manifest(text: str, *, folder: str, source: str = "manifest", to_evaluate: bool = False) -> Manifest:
    """Parse a manifest: one InferenceEnsemble and any number of ModelProfiles, as YAML documents.

    Args:
        folder: The absolute path against which ``file://./...`` is resolved.
        source: The name of the text in error messages.
        to_evaluate: Allow a cascade without thresholds, for the evaluation that finds them.

    Raises:
        ManifestError: One line for each error, with the line number, the field path and the expected value.
    """
    ensembles, profiles = _read(text, folder, source, {TO_EVALUATE} if to_evaluate else set())
    if len(ensembles) != 1:
        raise ManifestError(f"{source}: got {len(ensembles)} documents of kind InferenceEnsemble, expected exactly one")
    return Manifest(ensembles[0], tuple(profiles))


def load_profiles(text: str, *, source: str = "profiles") -> tuple[ModelProfile, ...]:
    """Parse a file of ModelProfiles.

    Raises:
        ManifestError: As in `load_manifest`, or if the file holds any other kind.
    """
    ensembles, profiles = _read(text, "/", source)
    if ensembles or not profiles:
        raise ManifestError(f"{source}: expected documents of kind ModelProfile and no other")
    return tuple(profiles)


def _read(
    text: str, folder: str, source: str, context: Set[str] = frozenset()
) -> tuple[list[InferenceEnsemble], list[ModelProfile]]:
    ensembles: list[InferenceEnsemble] = []
    profiles: list[ModelProfile] = []
    faults: list[Fault] = []
    try:
        for document in documents(text):
            found = _parse(document, folder, context)
            if isinstance(found, InferenceEnsemble):
                ensembles.append(found)
            elif isinstance(found, ModelProfile):
                profiles.append(found)
            else:
                faults += found
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        problem = error.problem or error.context or "cannot be read"
        faults.append(Fault((), f"not YAML: {problem}", mark.line + 1 if mark else None))
    except (yaml.YAMLError, ValueError) as error:
        faults.append(Fault((), str(error).replace("\n", " ")))
    if faults:
        raise ManifestError("\n".join(_format_faults([*find_pasting_faults(text), *faults], source)))
    return ensembles, profiles


def _format_faults(faults: list[Fault], source: str) -> Iterator[str]:
    ordered = sorted(faults, key=lambda fault: fault.line or 0)
    for fault in ordered[:_MAX_FAULTS]:
        yield f"{source}:{fault.line}: {fault}" if fault.line else f"{source}: {fault}"
    if len(ordered) > _MAX_FAULTS:
        yield f"{source}: and {len(ordered) - _MAX_FAULTS} more errors"


def _parse(document: Document, folder: str, context: Set[str]) -> InferenceEnsemble | ModelProfile | list[Fault]:
    """Return the resource in a document, or else its faults with their line numbers."""
    faults, value = list(document.faults), document.value if isinstance(document.value, dict) else {}
    kind = str(value.get("kind", ""))
    if (model := _KINDS.get(kind)) is None:
        faults.append(Fault(("kind",), f"got {kind or 'nothing'}, expected one of {', '.join(_KINDS)}"))
        return _with_line_numbers(faults, document)
    try:
        # Validate as strict JSON with aliases, to reject what the API server would reject, e.g. "3" for a number.
        parsed = model.model_validate_json(
            json.dumps(value), strict=True, context=context, by_alias=True, by_name=False
        )
    except ValidationError as error:
        # The spec's own validator checks plug-in names only if all its fields are valid, so check them here too.
        unknown = {("spec", *path): message for path, message in check_plugin_names(value.get("spec"))}
        faults += (fault for fault in explain(error, model) if fault.path not in unknown)
        faults += (Fault(path, message) for path, message in unknown.items())
        return _with_line_numbers(faults, document)
    if isinstance(parsed, InferenceEnsemble):
        parsed = parsed.model_copy(update={"spec": _resolve_files(parsed.spec, folder, faults)})
    return _with_line_numbers(faults, document) or parsed


def _with_line_numbers(faults: list[Fault], document: Document) -> list[Fault]:
    return [fault if fault.line else replace(fault, line=document.line(fault.path)) for fault in faults]


def _resolve_files(spec: EnsembleSpec, folder: str, faults: list[Fault]) -> EnsembleSpec:
    members = tuple(
        member.model_copy(
            update={
                field: _resolve_uri(source, folder, ("spec", "members", i, field), faults)
                for field, source in (("model", member.model), ("prepare", member.prepare))
                if source is not None
            }
        )
        for i, member in enumerate(spec.members)
    )
    stacker = spec.combination.model
    if stacker is not None:
        stacker = _resolve_uri(stacker, folder, ("spec", "combination", "model"), faults)
    combination = spec.combination.model_copy(update={"model": stacker})
    serving = _resolve_serving_files(spec.serving, folder)
    if serving.prediction_log is not None:
        log = _resolve_uri(serving.prediction_log, folder, ("spec", "serving", "predictionLog"), faults)
        serving = serving.model_copy(update={"prediction_log": log})
    resolved = {"members": members, "combination": combination, "serving": serving}
    if spec.verification is not None:
        resolved["verification"] = _resolve_uri(spec.verification, folder, ("spec", "verification"), faults)
    if spec.explanation is not None:
        background = _resolve_uri(spec.explanation.background, folder, ("spec", "explanation", "background"), faults)
        resolved["explanation"] = Explanation(background=background)
    if spec.transforms is not None:
        resolved["transforms"] = tuple(
            _resolve_transform_files(transform, folder, ("spec", "transforms", i), faults)
            for i, transform in enumerate(spec.transforms)
        )
    return spec.model_copy(update=resolved)


def _resolve_transform_files(transform: TransformSpec, folder: str, path: Path, faults: list[Fault]) -> TransformSpec:
    if transform.files is None:
        return transform
    files = {role: _resolve_uri(file, folder, (*path, "files", role), faults) for role, file in transform.files.items()}
    return transform.model_copy(update={"files": files})


def _resolve_serving_files(serving: Serving, folder: str) -> Serving:
    """Resolve the paths of the certificate and key files against the manifest's folder."""
    tls, keys = serving.tls, serving.api_keys
    if tls is not None:
        files = {"certificate_file": tls.certificate_file, "key_file": tls.key_file}
        tls = tls.model_copy(update={field: file and posixpath.join(folder, file) for field, file in files.items()})
    if keys is not None and keys.file is not None:
        keys = keys.model_copy(update={"file": posixpath.join(folder, keys.file)})
    return serving.model_copy(update={"tls": tls, "api_keys": keys})


_Located = TypeVar("_Located", BackgroundFile, ModelSource, PredictionLog, TransformFile, Verification)


def _resolve_uri(source: _Located, folder: str, path: Path, faults: list[Fault]) -> _Located:
    """Resolve ``file://./x`` and ``file://../x`` against the manifest's folder."""
    if not source.uri.startswith("file://"):
        return source
    host = urlsplit(source.uri).netloc
    if host in (".", ".."):
        relative = unquote(source.uri.removeprefix("file://"))
        return source.model_copy(update={"uri": "file://" + posixpath.normpath(posixpath.join(folder, relative))})
    if host not in ("", "localhost"):
        name = source.uri.removeprefix("file://")
        message = f"got '{source.uri}', expected file:///{name} (absolute) or file://./{name} (beside the manifest)"
        faults.append(Fault((*path, "uri"), message))
    return source
