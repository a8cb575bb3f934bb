"""The request and the result of `ensemble-runtime replay`, which runs the transforms on a samples file's requests."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.commands.messages.split import ChainRequest


class ReplayRequest(ChainRequest):
    """The input of `ensemble-runtime replay`."""

    samples: Path
    records_results: bool = Field(False, description="Whether to compute the results first, and add them to the file.")
