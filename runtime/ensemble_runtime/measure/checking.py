"""Checks that members do what a manifest says, without measuring what they cost."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pydantic import Field

from ensemble_runtime.config import BatchSize, Device, Member, Schema, TensorSpec
from ensemble_runtime.errors import ModelUnavailableError, OutOfMemoryError
from ensemble_runtime.measure.member_processes import ProfiledMember, profiling_processes
from ensemble_runtime.storage.cache import fetch_member, is_available_locally


class CheckRequest(Schema):
    """What to check, and where."""

    members: tuple[Member, ...] = Field(min_length=1)
    inputs: tuple[TensorSpec, ...] = Field(min_length=1)
    outputs: tuple[TensorSpec, ...] = Field(min_length=1)
    device: Device
    batch_size: BatchSize = Field(1, description="Rows that every one of them may compute at once.")


def check(request: CheckRequest, cache: Path) -> Iterator[dict[str, Any]]:
    """Load each member as its cell would, and compute made-up rows.

    Yields:
        ``{"member", "checked"}``: false where that cannot be told here, as the model is not on this machine or has no
            room on the device.

    Raises:
        EnsembleError: a model contradicts the manifest, or is not the one that is pinned.
    """
    for member in request.members:
        yield {
            "member": member.name,
            "checked": _is_available_locally(member, cache) and _can_load_and_run(member, request, cache),
        }


def _is_available_locally(member: Member, cache: Path) -> bool:
    return all(is_available_locally(source, cache) for source in member.sources)


def _can_load_and_run(member: Member, request: CheckRequest, cache: Path) -> bool:
    try:
        model = fetch_member(member, cache)
        subject = ProfiledMember(member, model.without_lease(), request.inputs, request.outputs, request.batch_size)
        with profiling_processes(subject, request.device, ()) as (worker, _):
            worker.loaded()
            worker.start(request.batch_size)
            worker.started()
    except (ModelUnavailableError, OutOfMemoryError):
        return False
    return True
