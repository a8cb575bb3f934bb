"""The fields that a retraining changes besides the members and the samples. They change in place with those. Pure.

The functions take a document: a manifest's spec or a `RuntimeConfig`, as `model_dump` returns it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Self

from pydantic import Field

from ensemble_runtime.config.base import Datatype, Schema
from ensemble_runtime.config.explanation import BACKGROUND_KEY
from ensemble_runtime.config.runtime_config import RuntimeConfig
from ensemble_runtime.config.transforms.spec import format_file_key
from ensemble_runtime.errors import ManifestError

Document = dict[str, Any]

_SECTIONS = {"inputs", "transforms", "explanation"}
_MAX_NUMERIC_EXAMPLES = 1024
"""A pod's annotation has no space for the examples of a very wide table, and those of the first version stay valid."""


class FileVersion(Schema):
    """The location and digest of a file."""

    uri: str
    sha256: str | None = None


class FittedFields(Schema):
    """The files of the transforms and of the explanations, and the examples that are drawn from the training data."""

    files: dict[str, FileVersion] = Field({}, description="By `format_file_key`, or `BACKGROUND_KEY`.")
    examples: dict[str, tuple[str, ...]] = Field({}, description="By the path of their input. Others keep theirs.")

    @classmethod
    def of(cls, config: RuntimeConfig) -> Self:
        """Return the fitted fields of a configuration."""
        document = config.model_dump(by_alias=True, include=_SECTIONS)
        files = {key: FileVersion(uri=file["uri"], sha256=file.get("sha256")) for key, file in _list_files(document)}
        examples = {}
        for path, tensor in _list_inputs(document):
            values = tuple(tensor.get("examples", ()))
            has_numeric_rows = path.startswith("inputs") and tensor["datatype"] is not Datatype.BYTES
            if not has_numeric_rows or len(values) <= _MAX_NUMERIC_EXAMPLES:
                examples[path] = values
        return cls(files=files, examples=examples)

    def write_to(self, document: Document) -> None:
        """Set these fields in a document.

        Raises:
            ManifestError: The document lacks one of the files.
        """
        files = dict(_list_files(document))
        for key, file in self.files.items():
            if key not in files:
                raise ManifestError(f"{key[:80]} cannot be added in place")
            files[key].update(uri=file.uri, sha256=file.sha256)
        for path, tensor in _list_inputs(document):
            if path in self.examples and self.examples[path] != tuple(tensor.get("examples", ())):
                tensor["examples"] = list(self.examples[path])


def remove_fitted_fields(document: Document) -> None:
    """Leave only the fields of a document that a retraining keeps."""
    for _, file in _list_files(document):
        del file["uri"]
        file.pop("sha256", None)
    for _, tensor in _list_inputs(document):
        tensor.pop("examples", None)


def _list_files(document: Document) -> Iterator[tuple[str, Document]]:
    for index, transform in enumerate(document.get("transforms", ())):
        for role, file in transform.get("files", {}).items():
            yield format_file_key(index, role), file
    if "explanation" in document:
        yield BACKGROUND_KEY, document["explanation"]["background"]


def _list_inputs(document: Document) -> Iterator[tuple[str, Document]]:
    for position, tensor in enumerate(document["inputs"]):
        yield f"inputs[{position}]", tensor
    for index, transform in enumerate(document.get("transforms", ())):
        inputs = transform.get("options", {}).get("inputs")
        if not isinstance(inputs, list | tuple):
            continue
        for position, tensor in enumerate(inputs):
            if isinstance(tensor, dict) and "datatype" in tensor:  # a plug-in's option of this name may be anything
                yield f"transforms[{index}].options.inputs[{position}]", tensor
