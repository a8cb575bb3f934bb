"""The request and the messages of `ensemble-runtime frames`, which runs a vectorized `predict` without a server.

Its standard output is a Unix socket without a name, on which both ends send pickles. The command first sends whether it
can run the function. It then replies to each `FrameCall` with a `FrameFailure`, or with the `FrameResults`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ensemble_runtime.commands.messages.split import ChainRequest
from ensemble_runtime.config.verification import Verification

FrameResults = Sequence[Mapping[str, Any] | bytes]
"""In the order of the rows: the output tensors of several, or the JSON of one result."""


class FramesRequest(ChainRequest):
    """The input of `ensemble-runtime frames`."""

    verification: Verification | None = None


class FrameCall(NamedTuple):
    """The rows of one call."""

    rows: Mapping[str, Any] | str
    """The arrays of `RecordBatch.read_columns`, or a JSON array of records."""
    writes_json: bool
    """Whether each result is needed as JSON. Otherwise only those are that no tensor holds."""


class FrameFailure(NamedTuple):
    """The reason why a call has no results."""

    reason: str
