"""The part that the tabular backends share: signatures, evidence, and opening a file without risking a crash."""

from __future__ import annotations

import logging
import mmap
import os
import re
import resource
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType, Datatype, Device, Member, ModelSource, TensorSpec
from ensemble_runtime.config.formats import has_magic, list_format_modules
from ensemble_runtime.config.model_description import (
    ColumnSignature,
    FeatureUse,
    LastOperator,
    ModelEvidence,
    Signature,
    TensorSignature,
)
from ensemble_runtime.config.pins import make_pins
from ensemble_runtime.data.storage.artifacts import ArtifactCache
from ensemble_runtime.data.storage.external_data import external_data_folder
from ensemble_runtime.data.tables.columns import format_names
from ensemble_runtime.data.versions.installed import collect_version_warnings
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Array, Model, ModelBackend, UncheckedModel
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.trees.features import is_exact_in_float32
from ensemble_runtime.models.backends.trees.model import Estimator, TabularModel
from ensemble_runtime.models.backends.trees.modules import import_from
from ensemble_runtime.models.backends.trees.probing import (
    accepts_infinity,
    describe_columns,
    probe_columns,
    run_columns,
)
from ensemble_runtime.models.devices.binding import thread_count
from ensemble_runtime.models.devices.resources import read_process_memory
from ensemble_runtime.util.optional_dependencies import import_library
from ensemble_runtime.util.processes.crash_isolation import run_in_child
from ensemble_runtime.util.processes.lifetime import describe_exit

logger = logging.getLogger(__name__)

MAX_FEATURES = 65536
_MAX_MESSAGE_BYTES = 1024
_TRIAL_BYTES, _THREAD_BYTES, _MAX_EXPANSION = 2**29, 2**24, 200
"""The memory of a trial load: a fixed part, a stack for each CPU, and a multiple of the file's size."""
_TRIAL_PASSED = "passed the trial load"
_SOURCE_LOCATION = re.compile(r"(\[[\d:]+\] )?\S+\.(cc|cpp|h):\d+: ")


class TabularBackend(ModelBackend):
    """A library whose models map a table of features to one output. They compute on CPU, whatever the device."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._tried: set[tuple[object, ...]] = set()

    @abstractmethod
    def parse(self, path: Path, threads: int) -> Estimator:
        """Load a file with its library, which may raise anything or crash if the file is corrupt."""

    def is_pickled(self, path: Path) -> bool:
        """Return whether `parse` would unpickle the file."""
        return False

    def reject_pickle(self, path: Path) -> None:
        """Leave it to `_open`, which rejects a file by `is_pickled` on every path to the library."""

    def detect(self, path: Path) -> bool:
        return has_magic(path, self.name)

    def check_file(self, path: Path, source: ModelSource) -> None:
        """Reject a file that is corrupt or needs an opt-in. Unlike `read_signature`, this needs no sample table."""
        self._open(path, source)

    def read_signature(self, path: Path) -> Signature:
        """See `ModelBackend.read_signature`. The only input stands for the whole table, and lists its `features`."""
        return self.read_source_signature(path, None)

    def read_source_signature(self, path: Path, source: ModelSource | None) -> Signature:
        estimator, modules = self._open(path, source)
        sample = self.inspection.table
        if estimator.category_lists is not None:
            estimator = replace(estimator, features=estimator.category_lists.match_sample(sample))
        columns = probe_columns(estimator, sample)
        takes_only_text = len(columns) == 1 and columns[0].use is FeatureUse.TEXT and not columns[0].name
        datatype = Datatype.FP64 if _needs_float64(estimator) else Datatype.FP32
        table = TensorSignature(
            name="text" if takes_only_text else "input",
            datatype=Datatype.BYTES if takes_only_text else datatype,
            shape=(-1, len(columns)),
            features=tuple(columns),
            takes_frame=estimator.takes_frame,
            takes_any_columns=not estimator.features,
            accepts_infinity=accepts_infinity(estimator, columns, sample),
        )
        width = run_columns(estimator, columns, np.ones((1, len(columns)))).shape[1]
        output = TensorSignature(
            name=estimator.output,
            datatype=Datatype.FP32,
            shape=(-1, width),
            classes=tuple(map(format_class, estimator.classes)) if len(estimator.classes) == width else (),
            threshold=estimator.threshold,
            quantiles=estimator.quantiles if len(estimator.quantiles) == width else (),
            objective=estimator.objective,
        )
        return Signature(
            format=self.name,
            inputs=(table,),
            outputs=(output,),
            notes=(*estimator.notes, *_note_unchecked_categories(estimator, columns)),
            guesses=tuple(estimator.guesses),
            modules=modules,
            trained_with=estimator.trained_with,
            is_pickled=self.is_pickled(path),
        )

    def load(
        self,
        member: Member,
        path: Path,
        inputs: tuple[TensorSpec, ...],
        outputs: tuple[TensorSpec, ...],
        device: Device,
    ) -> Model:
        estimator, _ = self._open(path, member.model, thread_count(device))
        model = TabularModel(estimator, member, inputs, outputs)
        _warn_of_unlisted_values(model, member, inputs)
        return model

    def open_unchecked(self, path: Path, signature: Signature) -> UncheckedModel:
        estimator, _ = self._open(path)
        columns = list(signature.inputs[0].features)

        def run(batch: Sequence[Array]) -> list[tuple[str | None, Any]]:
            numbers = batch[0] if batch[0].dtype.kind == "f" else np.zeros(batch[0].shape)
            return [(estimator.output, run_columns(estimator, columns, numbers))]

        return run

    def read_evidence(self, path: Path) -> ModelEvidence:
        estimator, _ = self._open(path)
        # XGBoost's objective for two independent labels is also the one for two classes.
        objective = "" if estimator.operator is LastOperator.SIGMOID else estimator.objective
        return ModelEvidence(operators=(estimator.operator,), metadata={"objective": objective})

    def architecture_parts(self, path: Path) -> Iterable[bytes]:
        """Return a constant: any models of one library can run in turn in one process, which saves handovers."""
        return [b"tabular"]

    def _open(
        self, path: Path, source: ModelSource | None = None, threads: int = 1
    ) -> tuple[Estimator, tuple[str, ...]]:
        """Load a file that a child process has loaded and run first.

        Returns:
            The model, and the Python files beside it that it has imported. With a source, only its `modules` can be.

        Raises:
            ModelInvalidError: The file is not a valid model, or needs an opt-in.
            ImportError: The library is not installed.
        """
        is_pickled = self.is_pickled(path)
        if is_pickled and not (source.allow_pickle if source else self.inspection.allow_pickle):
            raise ModelInvalidError(
                "not a skops file, and a pickled model can run code when it is loaded; save it with `skops.io.dump`, "
                f"or if you trust it, {'set `model.allowPickle: true`' if source else 'pass --allow-pickle'}"
            )
        for module in list_format_modules(self.name, is_pickled=is_pickled):
            try:
                import_library(module)
            except OSError as error:
                raise ModelInvalidError(f"{module} cannot be imported: {error}; install libgomp1") from error
        allowed: tuple[str, ...] | None = ()
        if source is not None:
            allowed = source.modules or ()
        elif is_pickled:
            allowed = None  # any module beside the file
        status = path.stat()
        key = (path, status.st_size, status.st_mtime_ns, allowed)
        with import_from(external_data_folder(path), allowed) as finder, collect_version_warnings() as versions:
            if key not in self._tried:
                self._try_once(path, is_pickled=is_pickled)
                self._tried.add(key)
            estimator = self.parse(path, threads)
        estimator = replace(estimator, trained_with=make_pins(versions))
        return estimator, tuple(sorted(filter(None, finder.files.values())))

    def _try_once(self, path: Path, *, is_pickled: bool) -> None:
        """Load a file in a child process, unless the engine cache records that the same content has passed."""
        # The outcome for a pickle also depends on the modules that it imports.
        artifacts = ArtifactCache(None if is_pickled else path, self.name)
        if artifacts.read(_TRIAL_PASSED) is None:
            _try_in_child(self.name, lambda: self._try(path))
            artifacts.write(_TRIAL_PASSED, b"")

    def _try(self, path: Path) -> None:
        _limit_memory(_TRIAL_BYTES + _THREAD_BYTES * (os.cpu_count() or 1) + _MAX_EXPANSION * path.stat().st_size)
        estimator = replace(self.parse(path, 1), category_lists=None)  # the manifest may be needed to place them
        count = len(estimator.features)
        if count > MAX_FEATURES or not (count or estimator.takes_frame):
            raise ModelInvalidError(f"got {count} features, expected 1 to {MAX_FEATURES}")
        if estimator.read_forest is not None:
            estimator.read_forest()  # checks the trees
        columns = describe_columns(estimator)
        # A pipeline may reject these rows for good reasons. Only a crash shows that its file is corrupt.
        with suppress(Exception) if estimator.takes_frame else nullcontext():
            run_columns(estimator, columns, np.random.default_rng(0).random((8, len(columns))))


def _note_unchecked_categories(estimator: Estimator, columns: Sequence[ColumnSignature]) -> list[str]:
    """Name the categorical columns that the user's code may change before an encoder reads them."""
    encoded = {feature.name for feature in estimator.features if feature.hint and feature.hint.categories}
    names = []
    for column in columns:
        has_strings = column.type in (ColumnType.STRING, ColumnType.CATEGORY) and not column.is_free_text
        if column.use is FeatureUse.UNKNOWN and (has_strings or column.name in encoded):
            names.append(column.name)
    if not names:
        return []
    return [
        f"unknown categories of {format_names(names)} cannot be reported, because custom code may change them first"
    ]


def _warn_of_unlisted_values(model: TabularModel, member: Member, inputs: Sequence[TensorSpec]) -> None:
    """Warn if a CSV file could not express a category, as with the manifests of earlier releases."""
    for reader in model.table.readers:
        column = reader.column
        listed = (inputs[column.input].literal_values or {}).get(column.name, ())
        unlisted = [word for word in reader.feature.literal_values if word not in listed]
        if unlisted and column.is_text and column.type in (ColumnType.STRING, ColumnType.CATEGORY):
            message = "member '%s': the category %s of column '%s' is null in CSV files; list it in `literalValues`"
            logger.warning(message, member.name, format_names(unlisted), column.name)


def _needs_float64(estimator: Estimator) -> bool:
    """Return whether rounding the numeric columns to FP32 could change a prediction."""
    numeric = [feature.categories for feature in estimator.features if not feature.has_text_categories]
    if not all(map(is_exact_in_float32, numeric)):
        return True
    if estimator.needs_float64 is None:
        return estimator.read_forest is not None and estimator.read_forest().has_float64_thresholds()
    return estimator.needs_float64


def classify_objective(*, is_classifier: bool, has_independent_labels: bool) -> LastOperator:
    """Return the operator that describes the predictions of a known objective."""
    if has_independent_labels:
        return LastOperator.SIGMOID
    return LastOperator.CLASSIFIER if is_classifier else LastOperator.REGRESSOR


def parse_levels(text: str) -> tuple[float, ...]:
    """Parse the levels of a quantile loss, such as `[0.1,0.9]`, to the six digits that LightGBM stores."""
    levels = tuple(float(f"{float(level):.6g}") for level in text.strip("[]() ").split(",") if level.strip())
    return levels if all(0 < level < 1 for level in levels) else ()


def format_class(label: object) -> str:
    """Spell a class as the index that libraries without class names use, if it is 1.0 or True."""
    is_number = isinstance(label, int | float | np.number | np.bool_)
    return f"{label:.0f}" if is_number and label == round(float(label)) else str(label)  # type: ignore[arg-type]


def _limit_memory(further_bytes: int) -> None:
    """Limit the growth of this process, since a corrupt length makes XGBoost fill all memory."""
    used = read_process_memory()["VmData"]
    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if soft == resource.RLIM_INFINITY or used + further_bytes < soft:
        resource.setrlimit(resource.RLIMIT_DATA, (used + further_bytes, hard))


def _try_in_child(library: str, attempt: Callable[[], None]) -> None:
    """Run a function in a forked child, since the libraries abort or segfault on some corrupt files.

    Raises:
        ModelInvalidError: The function raised, or the child died.
    """
    template = f"not a valid {library} model, or a truncated or corrupt one ({{}}); save or copy the file again"
    with mmap.mmap(-1, _MAX_MESSAGE_BYTES) as shared:

        def run() -> None:
            # A new thread gets a new OpenMP pool. The threads of the parent's pool do not exist in the child.
            if (error := ThreadPoolExecutor(1).submit(attempt).exception()) is not None:
                cause = " ".join(_SOURCE_LOCATION.sub("", summarize_error(error)).split())[:200]
                message = str(error) if isinstance(error, ModelInvalidError) else template.format(cause)
                printable = "".join(filter(str.isprintable, message))
                shared.write(printable.encode()[:_MAX_MESSAGE_BYTES])

        if code := run_in_child(run):
            raise ModelInvalidError(template.format(f"a trial load {describe_exit(code)}"))
        if message := shared[:].rstrip(b"\0").decode(errors="ignore"):
            raise ModelInvalidError(message)
