"""The task, the result and the causes of failure, which the writers of all formats share.

A format that cannot hold a model is not an error: the next one is tried. The report then needs a short cause, with
the line of the user's code at which an export has failed.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.trees.features import Feature
from ensemble_runtime.programs.functions.layout import IndexRanges, MemberLayout
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemblectl.saving.packing.captures import Captures
from ensemblectl.saving.packing.user_code import is_user_module
from ensemblectl.saving.reading.definition import LiveModel
from ensemblectl.saving.running.prober import Prober

CAUSE_CHARACTERS = 160
"""The report has so much of a library's message."""
ACCELERATED = "accelerated where an engine is faster on the server"
NOT_ACCELERATED = "not accelerated"


class UnsuitableError(Exception):
    """A format cannot hold a model, or does not reproduce it. The next format is tried."""


@dataclass(frozen=True)
class Example:
    """Some rows of a member's inputs, and its outputs for them in plain Python."""

    inputs: Tensors
    outputs: Sequence[Array]


@dataclass(frozen=True)
class MemberTask:
    """A member to write."""

    model: LiveModel
    layout: MemberLayout
    inputs: Sequence[TensorSpec]
    outputs: Sequence[TensorSpec]
    examples: Sequence[Example]
    folder: Path
    prober: Prober
    captures: Captures
    """Receives what a pickled member holds and needs."""
    value_read: str | None = None
    """See `PlainEnsemble.value_reads`."""
    exports: dict[str, Any] = field(default_factory=dict)
    """The graphs that the folder's earlier members have left for their folds; see `folds`."""

    def make_path(self, suffix: str) -> Path:
        """Return the path of the member's file."""
        return self.folder / f"{self.model.member}{suffix}"


@dataclass(frozen=True)
class StoredMember:
    """A member's file, and what its entry in the manifest needs."""

    path: Path
    source: Mapping[str, Any]
    """The fields of `model`, apart from its location and digest."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """Further fields of the member."""
    inputs: Sequence[str] | None = None
    """The inputs that the file takes, if those are not all that its function returns."""
    warnings: Sequence[str] = ()
    features: Sequence[Feature] | None = None
    """For a tabular format, the features that its backend matches to columns."""
    acceleration: str = ACCELERATED
    """Whether the file has engines, in the words of the report."""
    index_ranges: Mapping[str, IndexRanges] = field(default_factory=dict)
    """See `MemberLayout.index_ranges`."""


@contextmanager
def naming_shapes(example: Example) -> Iterator[None]:
    """Turn any failure of an export on an example into an `UnsuitableError` that has the example's shapes."""
    try:
        yield
    except Exception as error:  # the runtimes raise arbitrary exceptions
        shapes = ", ".join(str(list(values.shape)) for values in example.inputs.values())
        cause = str(error) if isinstance(error, UnsuitableError) else summarize_error(error)[:CAUSE_CHARACTERS]
        raise UnsuitableError(f"its export fails for inputs of shape {shapes}: {cause}") from error


def check_outputs(expected: Sequence[Array], actual: Sequence[Array], tolerance: float) -> None:
    """Raise `UnsuitableError` unless a stored model has returned the outputs of plain Python."""
    for wanted, found in zip(expected, actual, strict=True):
        difference = relative_difference([wanted], [found], tolerance)
        if difference > tolerance:
            raise UnsuitableError(f"its outputs differ from the model's own by {min(difference, 1):.2%}")


def describe_failure(error: BaseException) -> str:
    """Return one line. The place of the fault is never shortened."""
    cause = str(error) if isinstance(error, UnsuitableError) else summarize_error(error)[:CAUSE_CHARACTERS]
    callers = []
    for frame, number in traceback.walk_tb(error.__traceback__):
        callers.append((frame.f_globals.get("__name__", ""), f"{frame.f_code.co_filename}:{number}"))
    return add_user_line(cause, reversed(callers))


def add_user_line(cause: str, callers: Iterable[tuple[str, str]]) -> str:
    """Add the first of the callers that is the user's code. Each is the name of a module, and a `file:line`."""
    for module, line in callers:
        if is_user_module(sys.modules.get(module)):
            return cause if line in cause else f"{cause} (from {line})"
    return cause
