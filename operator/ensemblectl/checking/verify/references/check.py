"""`ensemble-runtime verify`: runs each member in its library, and compares the result with the served one.

The server reads a model's file and the user's rows with its own code, so only the library can show a mistake in that.
The library therefore gets the model's folder and the user's file as a notebook would. Labels are compared too, because
a library's `predict` does not always return the most probable class.
"""

from __future__ import annotations

import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from urllib.parse import unquote, urlsplit

import numpy as np

from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.differences import ValuePair, summarize_differences
from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.config import Member, ModelFormat, ModelSource, OutputKind, TensorSpec
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.data.storage.cache import MAX_MODEL_BYTES, fetch
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.registry import get_backend, read_signature
from ensemble_runtime.models.backends.trees.backend import TabularBackend
from ensemble_runtime.util.bisection import bisect_failures
from ensemble_runtime.util.optional_dependencies import install_hint
from ensemblectl.checking.verify.commands import (
    DeliberateDifference,
    LibraryCheckRequest,
    MemberCheck,
    PhotoFiles,
    RejectedRow,
    UnverifiedReason,
)
from ensemblectl.checking.verify.references.alignment import Alignment
from ensemblectl.checking.verify.references.diagnosis import Mismatch, find_cause
from ensemblectl.checking.verify.references.libraries.base import (
    Array,
    NoReferenceError,
    Outputs,
    Predict,
    Reference,
    ReferenceFailedError,
    Subject,
)
from ensemblectl.checking.verify.references.libraries.networks import open_onnx_reference, open_torch_reference
from ensemblectl.checking.verify.references.libraries.rows import UserRows, make_array_rows
from ensemblectl.checking.verify.references.libraries.stacks import add_stacked_columns, list_member_inputs
from ensemblectl.checking.verify.references.libraries.tables import open_table_reference
from ensemblectl.checking.verify.references.photos import open_photo_reference, restore_boxes
from ensemblectl.checking.verify.references.threads import compare_on_either_thread_count
from ensemblectl.checking.verify.references.user_files import read_user_rows
from ensemblectl.importing.describe.sibling_files import SiblingFiles
from ensemblectl.util.hooks import load_hooks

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
_OWN_THRESHOLD = "the model's `predict` has its own decision rule; if that is a threshold, set the label's `threshold`"
_MAX_JSON_BYTES = 2**28


def check_members(request: LibraryCheckRequest, cache: Path) -> Iterator[MemberCheck]:
    """Yield the result of each member.

    Raises:
        EnsembleError: A model file is missing or invalid, or has another digest.
    """
    with np.load(request.served, allow_pickle=False) as file:
        checker = _Checker(request, cache, dict(file))
    for member in request.members:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            result = checker.check(member) if request.photos is None else checker.check_photos(member, request.photos)
        if result is not None:
            yield result


def _choose_reference(member: Member) -> OpenReference:
    if member.dropout:
        raise NoReferenceError("its dropout makes every result different")
    if format_info(member.model.format).runs_code:
        raise NoReferenceError("the server already runs the user's own code")
    choosers: list[ChooseReference] = load_hooks("reference")
    for choose in choosers:
        if open_reference := choose(member):
            return open_reference
    prepare = None if member.prepare is None else member.prepare.format
    if (member.model.format, prepare) in _REFERENCES:
        return _REFERENCES[member.model.format, prepare]
    subject = f"format {member.model.format}" if prepare is None else "its `prepare` step"
    raise NoReferenceError(f"only the server can run {subject}")


def _reject_unsafe_file(source: ModelSource, path: Path) -> None:
    """Have the backend reject code without the opt-in, since the libraries load whatever a file contains."""
    if source.format == ModelFormat.ONNX:
        return
    backend = get_backend(source.format)
    if isinstance(backend, TabularBackend):
        backend.check_file(path, source)
    else:
        read_signature(path, source.format, source)


@contextmanager
def _report_load_errors() -> Iterator[None]:
    try:
        yield
    except NoReferenceError:
        raise
    except ImportError as error:
        raise ReferenceFailedError(install_hint(error) or summarize_error(error)) from error
    except Exception as error:  # libraries raise many types
        raise ReferenceFailedError(f"its library cannot load it with this data: {summarize_error(error)}") from error


@dataclass(frozen=True)
class _LibraryResult:
    """The outputs for the rows that a library accepts."""

    positions: Array
    """The positions of these rows among the served ones."""
    outputs: Outputs
    errors: Mapping[int, Exception]
    """The error of each other row, by its index in the user's file."""


def _run_library(library: str, predict: Predict, rows: Array) -> _LibraryResult:
    parts, errors = bisect_failures(predict, rows, Exception)  # libraries raise many types
    if not parts:
        raise ReferenceFailedError(f"{library} rejects every row: {summarize_error(errors[rows[0]])}")
    try:
        outputs = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    except ValueError as error:
        raise NoReferenceError("the shape of its outputs differs between rows") from error
    return _LibraryResult(np.flatnonzero(~np.isin(rows, list(errors))), outputs, errors)


@dataclass
class _Findings:
    """The results for one member so far."""

    comparisons: list[Comparison] = field(default_factory=list)
    causes: list[str | None] = field(default_factory=list)
    """The likely cause of each mismatch, if there is evidence for one."""
    unconfirmed: list[str] = field(default_factory=list)
    """The settings that change predictions, and that the library cannot confirm."""
    notes: list[str] = field(default_factory=list)

    def describe_cause(self) -> str | None:
        if self.causes:
            return self.causes[0]
        return "; ".join(self.unconfirmed) or None


class _Checker:
    def __init__(self, request: LibraryCheckRequest, cache: Path, served: dict[str, Array]) -> None:
        self._request = request
        self._cache = cache
        self._served = served
        self._rows = np.array(request.data.rows)
        self._cleanup = ExitStack()
        self._first_classes: tuple[str, ...] = ()

    @cached_property
    def _user_rows(self) -> UserRows:
        return read_user_rows(self._request.data, self._request.inputs)

    def check(self, member: Member) -> MemberCheck:
        try:
            with self._cleanup:
                compare = partial(self._compare, member, self._open(member))
                if member.model.format == ModelFormat.SKLEARN:
                    return compare_on_either_thread_count(compare)
                return compare()
        except NoReferenceError as error:
            return MemberCheck(member=member.name, cause=str(error), reason=error.reason)

    def check_photos(self, member: Member, photos: PhotoFiles) -> MemberCheck | None:
        """Compare a member with the reference that starts from the files; None if it has none."""
        try:
            with tempfile.TemporaryDirectory(prefix="ensemblectl-") as folder:
                with _report_load_errors():
                    reference = open_photo_reference(member, photos, self._cache, Path(folder))
                if reference is None:
                    return None
                self._restore_boxes(member)
                return self._compare(member, reference).model_copy(update={"from_photos": True})
        except NoReferenceError as error:
            return MemberCheck(member=member.name, cause=str(error), reason=error.reason)

    def _restore_boxes(self, member: Member) -> None:
        for spec in self._request.outputs:
            if spec.kind is OutputKind.DETECTION:
                key = f"{spec.name}@{member.name}"
                self._served[key] = restore_boxes(self._request, spec.name, self._served[key])

    def _open(self, member: Member) -> Reference:
        self._require_comparable_outputs()
        open_reference = _choose_reference(member)
        rows = add_stacked_columns(self._user_rows, self._request, member, self._served)
        model = fetch(member.model, self._cache)
        _reject_unsafe_file(member.model, model.path)
        inputs = list_member_inputs(self._request, member)
        columns = member.columns or ()
        selected = tuple(spec for spec in inputs if spec.name in columns and spec.name in rows.arrays)
        takes_whole_arrays = bool(selected) and len(selected) == len(columns)
        if takes_whole_arrays:  # the inputs of other members may have columns with the same names
            inputs = selected
            rows = make_array_rows(rows.file, {spec.name: rows.arrays[spec.name] for spec in inputs}, inputs)
            member = member.model_copy(update={"columns": None})
        subject = Subject(member, model.path, inputs, partial(fetch_folder, self._cache, self._cleanup))
        with _report_load_errors():
            return open_reference(subject, rows)

    def _compare(self, member: Member, reference: Reference) -> MemberCheck:
        result = _run_library(reference.library, reference.predict, self._rows)
        self._first_classes = self._first_classes or reference.classes
        tolerance = self._request.tolerances[member.name]
        findings = _Findings(unconfirmed=[reference.unconfirmed] if reference.unconfirmed else [])
        for spec in self._list_comparable_outputs(member):
            candidate = self._pair_output(member, reference, spec, result)
            comparison = summarize_differences(spec.name, candidate.values, candidate.rows, tolerance)
            findings.comparisons.append(comparison)
            if comparison.is_mismatch:
                findings.causes.append(find_cause(candidate))
            elif candidate.values.are_probabilities and candidate.values.expected.ndim == 2:
                self._compare_labels(spec, candidate, result.positions, findings)
            if self._align(member, reference).has_unconfirmed_order(spec):
                findings.unconfirmed.append("`classes` maps its outputs by names that the model does not store")
            has_other_activation = {spec.kind, reference.score_kind} == {OutputKind.MULTI_CLASS, OutputKind.MULTI_LABEL}
            if has_other_activation:
                findings.unconfirmed.append(f"'{spec.name}' is {spec.kind}, and {reference.score_kind} in its library")
        differences: list[DeliberateDifference] = []
        if not findings.causes:
            differences += self._compare_calls(member, reference, reference.overridden_calls)
            findings.unconfirmed += dict.fromkeys(difference.cause for difference in differences)
            differences += self._compare_calls(member, reference, reference.default_calls)
        return MemberCheck(
            member=member.name,
            library=reference.library,
            comparisons=findings.comparisons,
            cause=findings.describe_cause(),
            notes=[*reference.notes, *findings.notes],
            reason=UnverifiedReason.NO_REFERENCE if findings.unconfirmed else None,
            rejected_rows=self._list_rejected_rows(reference, result),
            deliberate_differences=differences,
        )

    def _list_rejected_rows(self, reference: Reference, result: _LibraryResult) -> list[RejectedRow]:
        _, errors = bisect_failures(reference.predict, np.array(self._request.unserved_rows), Exception)
        errors.update(result.errors)
        return [RejectedRow(row=row, error=summarize_error(errors[row])) for row in sorted(errors)]

    def _compare_calls(
        self, member: Member, reference: Reference, calls: Mapping[str, Predict]
    ) -> Iterator[DeliberateDifference]:
        tolerance = self._request.tolerances[member.name]
        for cause, predict in calls.items():
            result = _run_library(reference.library, predict, self._rows)
            for spec in self._list_comparable_outputs(member):
                candidate = self._pair_output(member, reference, spec, result)
                comparison = summarize_differences(spec.name, candidate.values, candidate.rows, tolerance)
                if comparison.mismatched_rows:
                    yield DeliberateDifference(cause=cause, comparison=comparison)

    def _list_comparable_outputs(self, member: Member) -> list[TensorSpec]:
        return [spec for spec in member.select_outputs(self._request.outputs) if not spec.is_derived]

    def _require_comparable_outputs(self) -> None:
        if any(spec.kind is OutputKind.DETECTION for spec in self._request.outputs):
            raise NoReferenceError("only the server decodes its boxes")
        if any(spec.padding_of is not None for spec in self._request.inputs):
            raise NoReferenceError("only the server crops its outputs to the photo")

    def _align(self, member: Member, reference: Reference) -> Alignment:
        request = self._request
        return Alignment(
            member,
            member.select_outputs(request.outputs),
            request.combination,
            reference.classes,
            reference.returns_logits,
            self._first_classes,
        )

    def _pair_output(self, member: Member, reference: Reference, spec: TensorSpec, result: _LibraryResult) -> Mismatch:
        alignment = self._align(member, reference)
        served = self._served[f"{spec.name}@{member.name}"][result.positions]
        return Mismatch(
            member,
            reference,
            self._rows[result.positions],
            alignment.pair(spec, result.outputs, served),
            self._request.tolerances[member.name].relative,
            lambda outputs, positions: alignment.pair(spec, outputs, served[positions]),
        )

    def _predict_labels(self, spec: TensorSpec, scores: Mismatch) -> LibraryLabels:
        reference = scores.reference
        predicted = None
        if reference.predict_labels is not None and scores.values.class_axis is not None:
            try:
                indices = reference.predict_labels(scores.rows)
            except Exception as error:  # libraries raise many types
                raise ReferenceFailedError(f"its `predict` fails: {summarize_error(error)}") from error
            predicted = self._align(scores.member, reference).order_labels(spec, indices)
        return LibraryLabels(scores.rows, scores.values, spec.classes or reference.classes, predicted)

    def _compare_labels(self, source: TensorSpec, scores: Mismatch, positions: Array, findings: _Findings) -> None:
        """Compare the labels that are derived from an output whose probabilities match."""
        labels = self._predict_labels(source, scores)
        own_decisions = labels.count_own_decisions()
        specs = [spec for spec in self._request.outputs if spec.kind is OutputKind.LABEL and spec.of == source.name]
        if own_decisions and not specs:
            findings.notes.append(f"its `predict` does not return the most probable class in {own_decisions:,} rows")
        for spec in specs:
            comparison = labels.compare(spec.name, self._served[f"{spec.name}@{scores.member.name}"][positions])
            change = f"changes {len(comparison.mismatched_rows):,} of its {len(positions):,} labels"
            if not comparison.is_mismatch:
                continue
            if own_decisions and len(self._request.members) > 1:
                findings.unconfirmed.append(f"the ensemble's threshold replaces its own, which {change}")
            elif not own_decisions and spec.threshold is not None:
                findings.unconfirmed.append(f"the `threshold` of output '{spec.name}' is not the model's, and {change}")
            else:
                findings.comparisons.append(comparison)
                findings.causes.append(
                    _OWN_THRESHOLD if own_decisions else "the output's `classes` are not the model's"
                )


def fetch_folder(cache: Path, cleanup: ExitStack, uri: str, names: Iterable[str]) -> Path:
    """Return the folder of a local file, or one with the named files beside a remote one, which `cleanup` removes.

    Raises:
        ReferenceFailedError: A file with settings may exist, but cannot be read.
    """
    address = urlsplit(uri)
    if address.scheme == "file":
        return Path(unquote(address.netloc + address.path)).parent
    folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="ensemble-reference-")))
    siblings = SiblingFiles(uri, cache)
    for name in names:
        sibling = siblings.fetch(name, _MAX_JSON_BYTES if name.endswith(".json") else MAX_MODEL_BYTES)
        if sibling is not None:
            _, file = sibling
            cleanup.callback(file.release)
            (folder / name).symlink_to(file.path.absolute())
        elif name.endswith("config.json") and name in siblings.unread:
            raise ReferenceFailedError(f"cannot read the {name} beside the model: {siblings.unread[name]}")
    return folder


@dataclass(frozen=True)
class LibraryLabels:
    """The labels of a classifier, with its classes in the order of the served output."""

    rows: Array
    probabilities: ValuePair
    classes: Sequence[str]
    predicted: Array | None
    """The class indices from the library's `predict`, if it has one."""

    def count_own_decisions(self) -> int:
        """Return how often `predict` does not return a most probable class, as with a tuned threshold."""
        if self.predicted is None:
            return 0
        expected = self.probabilities.expected
        return int((expected[np.arange(len(expected)), self.predicted] < expected.max(axis=1)).sum())

    def compare(self, output: str, served: Array) -> Comparison:
        """Compare a label output. Rows whose class the comparison of the probabilities has judged are left out."""
        scores = self.probabilities.expected
        is_decided = ~self.probabilities.find_class_changes() & ~np.isnan(scores).any(axis=1)
        if self.probabilities.class_axis is None:
            expected = scores > 0.5
        else:
            is_decided &= (scores == scores.max(axis=1, keepdims=True)).sum(axis=1) == 1
            expected = self._name_classes(scores.argmax(axis=1) if self.predicted is None else self.predicted, served)
        values = ValuePair(expected[is_decided], served.reshape(expected.shape)[is_decided])
        return summarize_differences(output, values, self.rows[is_decided], Tolerance(0.0))

    def _name_classes(self, indices: Array, served: Array) -> Array:
        if len(self.classes) != self.probabilities.expected.shape[1]:
            return indices
        names: Array = np.array(self.classes)[indices]
        if served.dtype.kind in "OSU":
            return names
        are_integers = all(name.removeprefix("-").isdecimal() for name in self.classes)
        return names.astype(np.float64) if are_integers else indices
