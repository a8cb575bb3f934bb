"""What the runtime of each release accepts.

An ensemble keeps its runtime when the operator is upgraded, so the operator builds pods for each supported release.
A runtime rejects unknown fields, subcommands and flags, and ignores unknown environment variables. Therefore:

- A manifest field that reaches the runtime is listed in `NEWER_FIELDS`.
- Anything that the operator adds by itself depends on `PodSettings.runtime_release`.

`tests/unit/operator/manifests/test_previous_runtime.py` checks both with the sources of those releases.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

from ensemble_operator.api.ensemble import EnsembleSpec

CURRENT_RELEASE = 11
OLDEST_SUPPORTED_RELEASE = 10
"""Pods of an older runtime keep serving, but get no edits."""
OLDEST_SUPPORTED_VERSION = "0.10.0"
RUNTIME_TOO_OLD = "RuntimeTooOld"
"""The reason of a condition, if a runtime rejects what a later release has added."""

NEWER_FIELDS: Mapping[str, int] = {
    "members.precision=TF32": 11,
    "serving.accessLog": 11,
    "transforms.options.app.drainMs": 11,
    "transforms.options.app.method": 11,
    "transforms.options.app.threads": 11,
    "transforms.options.app.timeoutMs": 11,
    "transforms.options.app.workers": 11,
    "transforms.options.gpu.busyMs": 11,
    "transforms.options.gpuTolerance": 11,
    "transforms.options.inputs.nullableText": 11,
    "transforms.options.modules": 11,
    "transforms.options.outputs.nullableText": 11,
    "transforms.options.writablePaths": 11,
}
"""The first release whose runtime accepts a part of the spec.

A key is a field (`serving.modelName`), its values that match a pattern (`members.engines.pin=*numba*`), or one field
together with another (`serving.predictionLog with transforms`).
"""


def list_newer_fields(spec: EnsembleSpec, release: int) -> list[str]:
    """Return the keys of `NEWER_FIELDS` that a spec uses, and that the runtime of a release would reject."""
    if release >= CURRENT_RELEASE:
        return []
    document = spec.model_dump(mode="json", by_alias=True, exclude_defaults=True)
    fields = []
    for field, first_release in NEWER_FIELDS.items():
        is_used = all(_has_field(document, part) for part in field.split(" with "))
        if is_used and first_release > release:
            fields.append(field)
    return fields


def _has_field(document: object, field: str) -> bool:
    path, _, pattern = field.partition("=")
    values = _find_values(document, path.split("."))
    return any(fnmatchcase(str(value), pattern or "*") for value in values)


def _find_values(document: object, path: Sequence[str]) -> Iterator[object]:
    if isinstance(document, list):
        for item in document:
            yield from _find_values(item, path)
    elif not path:
        yield document
    elif isinstance(document, dict) and path[0] == "files":  # a path omits the roles, as it omits the indices of a list
        yield from _find_values(list(document.get("files", {}).values()), path[1:])
    elif isinstance(document, dict) and path[0] in document:
        yield from _find_values(document[path[0]], path[1:])
