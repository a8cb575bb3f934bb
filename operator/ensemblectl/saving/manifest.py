"""Builds the manifest of a saved ensemble."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import yaml
from pydantic import BaseModel

from ensemble_operator.api.ensemble import MemberSpec
from ensemble_runtime.config import ModelSource, Predictions
from ensemble_runtime.config.rules import TRANSFORM_RULE
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import FILE_FORMAT, TransformFile
from ensemble_runtime.storage.cache import fetch
from ensemblectl.manifest_layout import format_string, lay_out_columns
from ensemblectl.saving.rules import RuleSetup
from ensemblectl.saving.signature import Signature
from ensemblectl.saving.writers.stored import StoredMember

HEADING = "# Written by ensemblectl.save. It runs your own code, which a cluster must allow.\n"


class _Dumper(yaml.SafeDumper):
    """Quotes the strings that kubectl would read as another type."""

    def represent_str(self, data: str) -> yaml.ScalarNode:
        is_plain = format_string(data) == data or data.startswith("file://")
        return self.represent_scalar("tag:yaml.org,2002:str", data, None if is_plain else '"')

    def represent_list(self, data: Iterable[Any]) -> yaml.SequenceNode:
        node = super().represent_list(data)
        node.flow_style = all(isinstance(child, yaml.ScalarNode) for child in node.value)  # also if they are quoted
        return node

    def ignore_aliases(self, data: Any) -> bool:
        return True


_Dumper.add_representer(str, _Dumper.represent_str)
_Dumper.add_representer(list, _Dumper.represent_list)


def _dump(model: BaseModel) -> dict[str, Any]:
    return model.model_dump(mode="json", by_alias=True, exclude_defaults=True)


def _locate(path: Path, folder: Path, file_format: str) -> dict[str, str]:
    """Return the URI and the digest of a file, which covers the external weights of an ONNX graph."""
    digest = fetch(ModelSource.model_construct(uri=path.absolute().as_uri(), format=file_format), folder).sha256
    return {"uri": f"file://./{path.relative_to(folder).as_posix()}", "sha256": digest}


def describe_file(path: Path, folder: Path, pins: Sequence[str] = ()) -> dict[str, Any]:
    """Return the entry of a transform's file."""
    return _dump(
        TransformFile.model_validate(_locate(path, folder, FILE_FORMAT) | {"trainedWith": tuple(pins) or None})
    )


def build_spec(
    signature: Signature,
    rule: RuleSetup | None,
    members: Sequence[StoredMember],
    files: Mapping[str, Any],
    folder: Path,
) -> dict[str, Any]:
    """Return the spec as plain values. `files` are those of the transform."""
    options = FunctionsOptions(
        inputs=tuple(signature.record),
        outputs=signature.results and tuple(signature.results),
        batched=signature.is_batched,
    )
    combination = {"rule": TRANSFORM_RULE, "predictions": Predictions.VALUES.value}
    if rule is not None:
        combination = {"rule": str(rule.combination.rule), **_dump(rule.combination)}
    return {
        "members": [_describe_member(signature, rule, index, stored, folder) for index, stored in enumerate(members)],
        "combination": combination,
        "transforms": [{"type": options.type_name, "allowCode": True, "files": dict(files), "options": _dump(options)}],
        "inputs": list(map(_dump, signature.inputs)),
        "outputs": list(map(_dump, signature.outputs if rule is None else rule.outputs)),
    }


def _describe_member(
    signature: Signature, rule: RuleSetup | None, index: int, stored: StoredMember, folder: Path
) -> dict[str, Any]:
    layout = signature.layout.members[index]
    fields = dict(stored.settings)
    taken = tuple(stored.inputs or layout.arguments.tensors)
    if len(taken) < len(signature.inputs):
        fields["columns"] = taken
    allows_fusion = rule is None and "columns" in fields  # see `Member.can_fuse`
    if len(layout.output.tensors) < len(signature.outputs) or allows_fusion:
        fields["returns"] = layout.output.tensors
    if rule is not None:
        fields["weight"] = rule.weights[index]
        fields["predictions"] = Predictions.LOGITS if layout.name in rule.logits else None
    source = ModelSource(**_locate(stored.path, folder, stored.source["format"]), **stored.source)
    return _dump(MemberSpec(name=layout.member, model=source, **fields))


def format_manifest(name: str, spec: Mapping[str, Any]) -> str:
    """Return the manifest as YAML."""
    document = {
        "apiVersion": "ensembles.dev/v1alpha1",
        "kind": "InferenceEnsemble",
        "metadata": {"name": name},
        "spec": spec,
    }
    text = yaml.dump(document, Dumper=_Dumper, sort_keys=False, default_flow_style=None, allow_unicode=True, width=120)
    return HEADING + lay_out_columns(text)
