"""What the runtime of each release accepts.

An ensemble keeps its runtime when the operator is upgraded, so the operator also builds pods for the previous release.
A runtime rejects unknown fields, subcommands and flags, and ignores unknown environment variables. Therefore:

- A manifest field that reaches the runtime is listed in `NEWER_FIELDS`.
- Anything that the operator adds by itself depends on `PodSettings.runtime_release`.

`tests/unit/manifests/test_previous_runtime.py` checks both with the sources of release 4 and later.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

from ensemble_operator.api.ensemble import EnsembleSpec

CURRENT_RELEASE = 10
UNRECORDED_RELEASE = 4
"""The last release whose operator did not record runtimes."""
RUNTIME_TOO_OLD = "RuntimeTooOld"
"""The reason of a condition, if a runtime rejects what a later release has added."""

NEWER_FIELDS: Mapping[str, int] = {
    "members.model.trainedWith": 5,
    "members.prepare.trainedWith": 5,
    "combination.model.trainedWith": 5,
    "members.model.requireVersions": 5,
    "members.prepare.requireVersions": 5,
    "combination.model.requireVersions": 5,
    "members.engines.pin=trees.fusion.*": 5,
    "members.engines.pin=*numba*": 5,
    "members.engines.disable=trees.fusion.*": 5,
    "members.engines.disable=*numba*": 5,
    "inputs.literalValues": 5,
    "outputs.literalValues": 5,
    "transforms.options.inputs.literalValues": 5,
    "transforms.options.outputs.literalValues": 5,
    "inputs.publicExamples": 5,
    "outputs.publicExamples": 5,
    "transforms.options.inputs.publicExamples": 5,
    "transforms.options.outputs.publicExamples": 5,
    "transforms.options.channelOrder": 5,
    "transforms.options.resize.interpolation=OpenCVLinear": 5,
    "transforms.options.totalScanMemoryMib": 5,
    "transforms.options.channelsInOneFile": 5,
    "transforms.options.fileEnding=.nrrd": 5,
    "transforms.options.fileEnding=.mha": 5,
    "transforms.options.fileEnding=.gipl": 5,
    "transforms.options.fileEnding=.png": 5,
    "transforms.options.fileEnding=.bmp": 5,
    "transforms.options.fileEnding=.tif": 5,
    "serving.predictionLog with transforms": 5,
    "members.shadow with inputs.stack": 5,
    "inputs.columnTypes=Text": 6,
    "outputs.columnTypes=Text": 6,
    "transforms.options.inputs.columnTypes=Text": 6,
    "transforms.options.outputs.columnTypes=Text": 6,
    "inputs.allowInfinity": 6,
    "outputs.allowInfinity": 6,
    "transforms.options.inputs.allowInfinity": 6,
    "transforms.options.outputs.allowInfinity": 6,
    "outputs.kind=Quantiles with outputs.rule=Concatenate": 6,
    "outputs.kind=Quantiles with combination.rule=Concatenate": 6,
    "inputs.positions": 6,
    "outputs.positions": 6,
    "transforms.options.inputs.positions": 6,
    "transforms.options.outputs.positions": 6,
    "explanation": 6,
    "serving.optionalColumns": 6,
    "serving.mlflowPredictions": 6,
    "serving.predictionLog.idColumn": 6,
    "members.returns": 6,
    "combination.rule=Transform": 6,
    "transforms.type=Functions": 6,
    "transforms.options.memberOutputs": 6,
    "transforms.files.trainedWith": 6,
    "serving.modelName": 6,
    "members.model.className=SavedTorchMember": 7,
    "transforms.options.postprocess": 7,
    "transforms.options.inputs.encoding": 7,
    "transforms.options.outputs.encoding": 7,
    "members.engines.pin=*nested*": 7,
    "members.engines.disable=*nested*": 7,
    "inputs.spareColumns": 8,
    "outputs.spareColumns": 8,
    "transforms.options.inputs.spareColumns": 8,
    "transforms.options.outputs.spareColumns": 8,
    "transforms.options.sentRecords": 8,
    "transforms.options.predict": 8,
    "transforms.options.namedResults": 8,
    "transforms.options.exactResults": 9,
    "transforms.options.listRecords": 9,
    "transforms.options.gpu": 9,
    "transforms.options.varyingResults": 9,
    "transforms.options.sideEffects": 10,
    "transforms.options.inputs.jsonOnlyKeys": 8,
    "transforms.options.outputs.jsonOnlyKeys": 8,
    "members.engines.pin=*pipeline*": 8,
    "members.engines.disable=*pipeline*": 8,
    "members.model.format=SKLearn with members.outputs=*: 'predict'*": 8,
    "members.model.format=SKLearn with members.outputs=*: 'predict_proba'*": 8,
    "members.model.format=SKLearn with members.outputs=*: 'decision_function'*": 8,
    "members.model.format=SKLearn with members.outputs=*: 'score_samples'*": 8,
}
"""The first release whose runtime accepts a field of the spec, values that match a pattern, or one with another."""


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
