"""Builds the manifest of a saved ensemble."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from ensemble_operator.api.ensemble import MemberSpec
from ensemble_runtime.config import ModelSource, Predictions
from ensemble_runtime.config.combining.rules import TRANSFORM_RULE
from ensemble_runtime.config.formats import FILE_FORMAT
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import TransformFile
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.programs.functions.process.time_zone import read_time_zone
from ensemble_runtime.programs.functions.results.conversion import is_whole_result
from ensemble_runtime.programs.functions.tensors.values import has_names
from ensemblectl.importing.authoring import manifest
from ensemblectl.saving.formats.stored import StoredMember
from ensemblectl.saving.tensors.rules import RuleSetup
from ensemblectl.saving.tensors.signature import SavedSignature

_HEADING = "# Written by ensemblectl.save."
_MODULE_BATCH_SIZES = (1, 4, 8, 16, 32)
"""A replica has too few workers to fill a larger batch, whose graph would only take memory."""
_CODE_NOTICE = "It runs your own code, which a cluster must allow."


def _dump(model: BaseModel) -> dict[str, Any]:
    return model.model_dump(mode="json", by_alias=True, exclude_defaults=True)


def hash_file(path: Path, folder: Path, file_format: str) -> str:
    """Return the digest of a file, which covers the external weights of an ONNX graph."""
    return fetch(ModelSource.model_construct(uri=path.absolute().as_uri(), format=file_format), folder).sha256


def _locate(path: Path, folder: Path, file_format: str) -> dict[str, str]:
    """Return the URI and the digest of a file."""
    return {"uri": f"file://./{path.relative_to(folder).as_posix()}", "sha256": hash_file(path, folder, file_format)}


def describe_file(path: Path, folder: Path, pins: Sequence[str] = ()) -> dict[str, Any]:
    """Return the entry of a transform's file."""
    return _dump(
        TransformFile.model_validate(_locate(path, folder, FILE_FORMAT) | {"trainedWith": tuple(pins) or None})
    )


def build_spec(
    signature: SavedSignature,
    rule: RuleSetup | None,
    members: Sequence[StoredMember],
    files: Mapping[str, Any],
    folder: Path,
) -> dict[str, Any]:
    """Return the spec as plain values. `files` are those of the transform."""
    combination = {"rule": TRANSFORM_RULE, "predictions": Predictions.VALUES.value}
    if rule is not None:
        combination = {"rule": str(rule.combination.rule), **_dump(rule.combination)}
    spec: dict[str, Any] = {
        "members": [_describe_member(signature, rule, index, stored, folder) for index, stored in enumerate(members)],
        "combination": combination,
    }
    if signature.has_transform:
        spec["transforms"] = [_describe_transform(signature, rule, files)]
    spec["inputs"] = list(map(_dump, signature.inputs))
    spec["outputs"] = list(map(_dump, signature.outputs if rule is None else rule.outputs))
    return spec


def _describe_transform(signature: SavedSignature, rule: RuleSetup | None, files: Mapping[str, Any]) -> dict[str, Any]:
    options = FunctionsOptions(
        inputs=tuple(signature.record),
        outputs=signature.results and tuple(signature.results),
        batched=signature.is_batched,
        postprocess=rule is not None and signature.results is not None,
        predict=signature.layout.predict is not None,
        named_results=_has_named_results(signature),
        exact_results=signature.results is not None,
        time_zone=read_time_zone(),
    )
    return {"type": options.type_name, "allowCode": True, "files": dict(files), "options": _dump(options)}


def _has_named_results(signature: SavedSignature) -> bool:
    if signature.results is None or is_whole_result(signature.results):
        return False
    return has_names(signature.runs[0].results[0].whole)


def _describe_member(
    signature: SavedSignature, rule: RuleSetup | None, index: int, stored: StoredMember, folder: Path
) -> dict[str, Any]:
    layout = signature.layout.members[index]
    fields = dict(stored.settings)
    taken = tuple(stored.inputs or layout.arguments.tensors)
    if len(taken) < len(signature.inputs):
        fields["columns"] = taken
    allows_fusion = rule is None and "columns" in fields  # see `Member.can_fuse`
    if len(layout.output.tensors) < len(signature.outputs) or allows_fusion:
        fields["returns"] = layout.output.tensors
    if layout.is_serialized or signature.members[index].has_any_count:  # the rows of a batch need equal shapes
        fields["batch_sizes"] = (1,)
    elif _has_small_calls(signature, layout.member):
        fields["batch_sizes"] = _MODULE_BATCH_SIZES
    if rule is not None:
        fields["weight"] = rule.weights[index]
        fields["predictions"] = Predictions.LOGITS if layout.name in rule.logits else None
    source = ModelSource(**_locate(stored.path, folder, stored.source["format"]), **stored.source)
    return _dump(MemberSpec(name=layout.member, model=source, **fields))


def _has_small_calls(signature: SavedSignature, member: str) -> bool:
    """Return whether a member is a module that gets about one row from each worker."""
    modules = () if signature.layout.predict is None else signature.layout.predict.modules.values()
    examples = [module.example for module in modules if module.member == member]
    shapes = [shape for example in examples for shape in example.shapes]
    return bool(shapes) and all(shape[:1] <= (2,) for shape in shapes)


def format_manifest(name: str, spec: Mapping[str, Any]) -> str:
    """Return the manifest as YAML, below its heading."""
    return format_heading(spec) + manifest.format_manifest(name, spec)


def format_heading(spec: Mapping[str, Any]) -> str:
    """Return the first line of the manifest."""
    return f"{_HEADING} {_CODE_NOTICE}\n" if "transforms" in spec else f"{_HEADING}\n"
