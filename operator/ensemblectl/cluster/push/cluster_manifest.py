"""Turns a local manifest into one for a cluster. It edits the user's own fields, and adds no defaults."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, cast

import yaml

from ensemble_operator.api.contradiction import Path as FieldPath
from ensemble_operator.api.document import documents
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_operator.manifests.objects import Object
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.errors import ManifestError
from ensemblectl.cluster.push.files import find_sources
from ensemblectl.util.manifests.layout import lay_out_columns

CREDENTIAL_FILES = {"tls": ("certificateFile", "keyFile"), "apiKeys": ("file",)}
"""The fields of `serving` that name local files, but are never uploaded. A cluster reads Secrets instead."""


def list_resources(text: str, manifest: Manifest) -> list[Object]:
    """Return the documents of a manifest's text, with keywords in the letter case that the API server requires."""
    profiles = iter(manifest.profiles)
    resources = []
    for document in documents(text):
        written = cast(Object, document.value)
        parsed = manifest.ensemble if written["kind"] == "InferenceEnsemble" else next(profiles)
        resources.append(_normalize_case(written, parsed.model_dump(mode="json", by_alias=True)))
    return resources


def _normalize_case(written: Any, parsed: Any) -> Any:
    if isinstance(written, dict) and isinstance(parsed, dict):
        return {key: _normalize_case(value, parsed.get(key)) for key, value in written.items()}
    if isinstance(written, list) and isinstance(parsed, list) and len(written) == len(parsed):
        return list(map(_normalize_case, written, parsed))
    is_same_word = isinstance(written, str) and isinstance(parsed, str) and written.lower() == parsed.lower()
    return parsed if is_same_word else written


def remove_local_settings(document: Object) -> None:
    """Remove the paths of keys and certificates from an InferenceEnsemble.

    Raises:
        ManifestError: A setting works only on this machine, and has no replacement for a cluster.
    """
    serving = document["spec"].get("serving", {})
    for name, fields in CREDENTIAL_FILES.items():
        if name not in serving:
            continue
        if "secretName" not in serving[name]:
            raise ManifestError(
                f"spec.serving.{name}.secretName: missing; keys are never uploaded, so create a Secret and name it "
                f"beside `{fields[-1]}`"
            )
        for field in fields:
            serving[name].pop(field, None)
    if serving.get("predictionLog", {}).get("uri", "").startswith("file://"):
        raise ManifestError(
            "spec.serving.predictionLog.uri: got a local folder, which is lost with its pod; "
            "use an object store or pvc://CLAIM/path"
        )


def check_required_variables(spec: EnsembleSpec) -> None:
    """Raise `ManifestError` if the pods would lack a variable without which they do not start."""
    options = find_functions_options(spec)
    if options is None:
        return
    provided = {variable.name for variable in spec.placement.env or ()}
    missing = [name for name in options.required_variables if name not in provided]
    if missing:
        raise ManifestError(
            f"spec.placement.env: got no {', '.join(missing)}, which the saved code reads; add it with "
            "`valueFrom.secretKeyRef`, or remove it from `requiredVariables`"
        )


def set_secret(document: Object, spec: EnsembleSpec, destination: str, secret: str) -> None:
    """Name a Secret for the local files, and for the pinned ones in the destination's store that have none.

    Raises:
        ManifestError: A member would need two Secrets.
    """
    scheme, _, host, *_ = destination.split("/")
    for field, source in find_sources(spec):
        is_in_store = source.uri.startswith(f"{scheme}//{host}/") and source.sha256 is not None
        if source.uri.startswith("file://") or (is_in_store and source.secret_name is None):
            get_field(document, field)["secretName"] = secret

    for index, member in enumerate(document["spec"]["members"]):
        secrets = {member.get(role, {}).get("secretName") for role in ("model", "prepare")} - {None}
        if len(secrets) > 1:
            raise ManifestError(
                f"spec.members[{index}]: got the Secrets {' and '.join(sorted(secrets))}, expected the same for "
                "`model` and `prepare`; put the keys of both stores into one"
            )


def get_field(document: Object, field: FieldPath) -> Any:
    """Return the value at a path."""
    value: Any = document
    for step in field:
        value = value[step]
    return value


class _Dumper(yaml.SafeDumper):
    def represent_str(self, data: str) -> yaml.ScalarNode:
        """Also quote the strings that kubectl, unlike PyYAML, reads as booleans or numbers, such as y and 1e3."""
        is_ambiguous = re.match(r"[-+.0-9]|[yYnN]$", data)
        return self.represent_scalar("tag:yaml.org,2002:str", data, style='"' if is_ambiguous else None)

    def represent_list(self, data: Any) -> yaml.SequenceNode:
        """Write a list of scalars, such as a shape, on one line."""
        is_flat = not any(isinstance(item, dict | list) for item in data)
        return self.represent_sequence("tag:yaml.org,2002:seq", data, flow_style=is_flat)


_Dumper.add_representer(str, _Dumper.represent_str)
_Dumper.add_representer(list, _Dumper.represent_list)


def format_documents(resources: Sequence[Object]) -> str:
    """Return resources as YAML. It is ASCII, so that its bytes do not depend on the locale."""
    return lay_out_columns(yaml.dump_all(resources, Dumper=_Dumper, sort_keys=False, width=120))
