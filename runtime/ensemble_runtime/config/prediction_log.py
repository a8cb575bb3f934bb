"""The settings of the prediction log, and the names of its Parquet columns."""

from __future__ import annotations

import re
from typing import Annotated, Self

from pydantic import Field, StringConstraints, model_validator

from ensemble_runtime.config.base import ObjectName, Schema, optional

_CLAIM_URI = re.compile(r"pvc://[a-z0-9]([-a-z0-9.]*[a-z0-9])?(/(?!\.\.(/|$))[^/]+)*/?")
_STORE_URI = re.compile(r"\w+://[^/:?#\s]+(/[^:?#]*)?")
"""Excludes a password, a signed query and the `::` with which fsspec chains other protocols."""


class PredictionLog(Schema):
    """Logging of a sample of requests to Parquet files."""

    uri: Annotated[str, StringConstraints(pattern=r"^(file|pvc|s3|gs|az|abfss?)://.+", max_length=2048)] = Field(
        description=(
            "The directory of the files: s3://, gs:// or az://; locally file:///path or file://./path; in a cluster "
            "pvc://CLAIM/path. The runtime images cannot write to gs://; derive one with the `gcs` extra."
        )
    )
    sample_ratio: float = Field(0.01, gt=0, le=1, description="The fraction of requests that is logged.")
    include_inputs: bool = Field(False, description="Also log the inputs, which may hold personal data.")
    id_column: Annotated[str, StringConstraints(min_length=1, max_length=1024)] | None = optional(
        "The column of a request that holds each row's ID, which is logged as `id`. It need not be an input."
    )
    flush_seconds: float = Field(60, ge=0.1, le=3600, description="Maximum time between a request and its file.")
    buffer_mib: int = Field(
        32, ge=1, le=1024, description="Memory per gateway for unwritten requests. Further requests are dropped."
    )
    max_size_mib: int | None = optional(
        "For file:// and pvc://, the size of the directory at which requests are dropped. Default: unlimited.", ge=1
    )
    secret_name: ObjectName | None = optional(
        "In a cluster, a Secret whose keys become environment variables of the container that uploads the files."
    )

    @property
    def is_object_store(self) -> bool:
        """Whether the files go to an object store, rather than to a local or mounted directory."""
        return not self.uri.startswith(("file://", "pvc://"))

    @model_validator(mode="after")
    def _check_destination(self) -> Self:
        if self.uri.startswith("pvc://") and not _CLAIM_URI.fullmatch(self.uri):
            raise ValueError("`uri`: expected pvc://CLAIM/path, without `..`")
        if self.is_object_store and not _STORE_URI.fullmatch(self.uri):
            raise ValueError("`uri`: expected a bucket and a path, without credentials, a query or a colon")
        if self.secret_name is not None and not self.is_object_store:
            raise ValueError("`secretName`: only an object store needs credentials; remove it")
        if self.max_size_mib is not None and self.is_object_store:
            raise ValueError("`maxSizeMib` is for a directory; limit an object store with its lifecycle rules")
        return self


def format_input_column(name: str) -> str:
    """Return the name of the column that holds an input."""
    return f"input_{name}"


def format_output_column(output: str, member: str | None = None) -> str:
    """Return the name of the column that holds a member's output, or the combined output."""
    return f"output_{output}" if member is None else f"output_{output}@{member}"


def format_file_column(column: str) -> str:
    """Return the name of the column that holds the files of an input or output, given that of its tensors."""
    return f"file_{column}"


def format_digest_column(member: str) -> str:
    """Return the name of the column that holds the SHA-256 digest of a member's model file."""
    return f"sha256@{member}"
