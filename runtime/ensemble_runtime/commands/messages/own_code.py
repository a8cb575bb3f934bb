"""The request and the results of `ensemble-runtime own-code`, which times a saved program without a server."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field

from ensemble_runtime.commands.messages.split import ChainRequest, ItemBatch
from ensemble_runtime.config.base import Schema

MAX_PROCESSES = 64


class OwnCodeRequest(ChainRequest):
    """The input of `ensemble-runtime own-code`."""

    batches: tuple[ItemBatch, ...] = Field(min_length=1)
    rows: int = Field(ge=1, description="The records of one call, if the function takes several.")
    processes: int = Field(ge=1, le=MAX_PROCESSES)
    seconds: float = Field(gt=0, le=3600, description="The duration of each measurement.")
    has_gpu: bool
    results: Path = Field(description="The .npz file that gets each record's results, under `format_result_key`.")


class OwnCodeRate(Schema):
    """The throughput of some processes together."""

    processes: int
    rows_per_second: float


def format_result_key(record: int, output: str) -> str:
    """Return the name of an array in the file of the results."""
    return f"{record}:{output}"
