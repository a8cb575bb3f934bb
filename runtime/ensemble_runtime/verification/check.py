"""`ensemble-runtime verify`: runs each member in its library, and compares the result with the served one."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import redirect_stdout
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

import numpy as np

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.backends.registry import read_signature
from ensemble_runtime.commands.library_check import LibraryCheckRequest, MemberCheck
from ensemble_runtime.compare.comparison import Comparison
from ensemble_runtime.compare.differences import ValuePair, summarize_differences
from ensemble_runtime.config import Member, ModelFormat, OutputKind, TensorSpec
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.tolerances import Tolerance
from ensemble_runtime.storage.cache import fetch
from ensemble_runtime.tools.hooks import load_hooks
from ensemble_runtime.util.optional_dependencies import install_hint
from ensemble_runtime.verification.alignment import Alignment
from ensemble_runtime.verification.diagnosis import Mismatch, find_cause
from ensemble_runtime.verification.libraries.base import Array, NoReferenceError, Outputs, Reference, Subject
from ensemble_runtime.verification.libraries.networks import open_onnx_reference, open_torch_reference
from ensemble_runtime.verification.libraries.rows import UserRows, read_user_rows
from ensemble_runtime.verification.libraries.stacks import add_stacked_columns, list_member_inputs
from ensemble_runtime.verification.libraries.tables import open_table_reference

OpenReference = Callable[[Subject, UserRows], Reference]
ChooseReference = Callable[[Member], OpenReference | None]
"""Returns how an integration runs a member, or None if the member is not of its library."""

_REFERENCES: dict[tuple[str, str | None], OpenReference] = {
    (ModelFormat.XGBOOST, None): open_table_reference,
    (ModelFormat.LIGHTGBM, None): open_table_reference,
    (ModelFormat.CATBOOST, None): open_table_reference,
    (ModelFormat.SKLEARN, None): open_table_reference,
    (ModelFormat.ONNX, None): open_onnx_reference,
    (ModelFormat.TORCH_SCRIPT, None): open_torch_reference,
    (ModelFormat.TORCH_EXPORT, None): open_torch_reference,
}
"""The references, by the formats of a member's model and of its `prepare`."""


def check_members(request: LibraryCheckRequest, cache: Path) -> Iterator[MemberCheck]:
    """Yield the result of each member.

    Raises:
        EnsembleError: A model file is missing or invalid, or has another digest.
    """
    with np.load(request.served, allow_pickle=False) as file:
        checker = _Checker(request, cache, dict(file))
    for member in request.members:
        with redirect_stdout(sys.stderr), warnings.catch_warnings():  # stdout carries the results
            warnings.simplefilter("ignore")
            result = checker.check(member)
        yield result


def _choose_reference(member: Member) -> OpenReference:
    if member.dropout:
        raise NoReferenceError("its dropout makes every result different")
    if format_info(member.model.format).runs_code:
        raise NoReferenceError("the server already runs the user's own code; use --expected")
    choosers: list[ChooseReference] = load_hooks("reference")
    for choose in choosers:
        if open_reference := choose(member):
            return open_reference
    prepare = None if member.prepare is None else member.prepare.format
    if (member.model.format, prepare) in _REFERENCES:
        return _REFERENCES[member.model.format, prepare]
    subject = f"format {member.model.format}" if prepare is None else "its `prepare` step"
    raise NoReferenceError(f"only the server can run {subject}; use --expected")


@dataclass
class _LibraryResult:
    """The outputs for the rows that a library accepts."""

    positions: list[int] = field(default_factory=list)
    parts: list[Outputs] = field(default_factory=list)
    first_error: str = ""

    def collect(self, reference: Reference, rows: Array, positions: Array) -> None:
        """Predict some rows, and halve them for as long as the library rejects one."""
        try:
            self.parts.append(reference.predict(rows[positions]))
            self.positions += positions.tolist()
        except Exception as error:  # libraries raise many types
            if len(positions) == 1:
                self.first_error = self.first_error or summarize_error(error)
                return
            for half in np.array_split(positions, 2):
                self.collect(reference, rows, half)

    def join(self) -> Outputs:
        """Return the outputs in the order of `positions`."""
        try:
            return {name: np.concatenate([part[name] for part in self.parts]) for name in self.parts[0]}
        except ValueError as error:
            raise NoReferenceError("the shape of its outputs differs between rows") from error


class _Checker:
    def __init__(self, request: LibraryCheckRequest, cache: Path, served: Mapping[str, Array]) -> None:
        self._request = request
        self._cache = cache
        self._served = served
        self._rows = np.array(request.data.rows)
        self._first_classes: tuple[str, ...] = ()

    @cached_property
    def _user_rows(self) -> UserRows:
        return read_user_rows(self._request.data, self._request.inputs)

    def check(self, member: Member) -> MemberCheck:
        try:
            return self._compare(member, self._open(member))
        except NoReferenceError as error:
            return MemberCheck(member=member.name, cause=str(error))

    def _open(self, member: Member) -> Reference:
        self._require_comparable_outputs()
        open_reference = _choose_reference(member)
        rows = add_stacked_columns(self._user_rows, self._request, member, self._served)
        model = fetch(member.model, self._cache)
        if member.model.format != ModelFormat.ONNX:
            # The libraries load whatever a file contains. The backend rejects code without the opt-in.
            read_signature(model.path, member.model.format, member.model)
        try:
            return open_reference(Subject(member, model.path, list_member_inputs(self._request, member)), rows)
        except NoReferenceError:
            raise
        except ImportError as error:
            raise NoReferenceError(install_hint(error) or summarize_error(error)) from error
        except Exception as error:  # libraries raise many types
            raise NoReferenceError(f"its library cannot load it with this data: {summarize_error(error)}") from error

    def _compare(self, member: Member, reference: Reference) -> MemberCheck:
        result = _LibraryResult()
        result.collect(reference, self._rows, np.arange(len(self._rows)))
        if not result.parts:
            raise NoReferenceError(f"{reference.library} rejects every row: {result.first_error}")
        notes = list(reference.notes)
        rejected = len(self._rows) - len(result.positions)
        if rejected:
            notes.append(f"{rejected} rows were not compared, because the library rejects them: {result.first_error}")
        self._first_classes = self._first_classes or reference.classes
        comparisons = []
        cause = None
        for spec in self._list_comparable_outputs():
            candidate = self._pair_output(member, reference, spec, result)
            tolerance = self._request.tolerances[member.name]
            comparisons.append(summarize_differences(spec.name, candidate.values, candidate.rows, tolerance))
            if cause is None and comparisons[-1].is_mismatch:
                cause = find_cause(candidate)
        labels = self._compare_labels(member, reference, np.array(result.positions))
        if labels is not None and labels.mismatched_rows:
            threshold = "the label ignores the model's own decision threshold; set `threshold` on that output"
            if len(self._request.members) == 1:
                comparisons.append(labels)
                cause = cause or threshold
            else:  # the members of an ensemble cannot each have their own
                notes.append(f"its own decision threshold changes {len(labels.mismatched_rows)} of its labels")
        return MemberCheck(
            member=member.name, library=reference.library, comparisons=comparisons, cause=cause, notes=notes
        )

    def _list_comparable_outputs(self) -> list[TensorSpec]:
        return [spec for spec in self._request.outputs if not spec.is_derived]

    def _require_comparable_outputs(self) -> None:
        if any(spec.kind is OutputKind.DETECTION for spec in self._request.outputs):
            raise NoReferenceError("only the server decodes its boxes; use --expected")
        if any(spec.padding_of is not None for spec in self._request.inputs):
            raise NoReferenceError("only the server crops its outputs to the photo; use --expected")

    def _pair_output(self, member: Member, reference: Reference, spec: TensorSpec, result: _LibraryResult) -> Mismatch:
        request = self._request
        alignment = Alignment(
            member,
            request.outputs,
            request.combination,
            reference.classes,
            reference.returns_logits,
            self._first_classes,
        )
        served = self._served[f"{spec.name}@{member.name}"][result.positions]
        return Mismatch(
            member,
            reference,
            self._rows[result.positions],
            alignment.pair(spec, result.join(), served),
            request.tolerances[member.name].relative,
            lambda outputs, positions: alignment.pair(spec, outputs, served[positions]),
        )

    def _compare_labels(self, member: Member, reference: Reference, positions: Array) -> Comparison | None:
        """Compare the served labels with those of a model that has its own threshold."""
        spec = next((spec for spec in self._request.outputs if spec.kind is OutputKind.LABEL), None)
        if spec is None or reference.predict_labels is None:
            return None
        served = self._served[f"{spec.name}@{member.name}"][positions].ravel()
        indices = reference.predict_labels(self._rows[positions])
        names = np.array(reference.classes)
        is_named = np.isin(served.astype(str), names).all()
        expected = names[indices] if is_named else indices
        return summarize_differences(spec.name, ValuePair(expected, served), self._rows[positions], Tolerance(0.0))
