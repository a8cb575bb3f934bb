"""The part that the tabular backends share: signatures, evidence, and opening a file without risking a crash."""

from __future__ import annotations

import json
import mmap
import os
import re
import resource
from abc import abstractmethod
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from importlib import import_module
from pathlib import Path

import numpy as np

from ensemble_runtime.backends.base import Array, Model, ModelBackend, UncheckedModel
from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.backends.trees.model import Estimator, TabularModel
from ensemble_runtime.config import Datatype, Device, Member, ModelSource, TensorSpec
from ensemble_runtime.config.formats import format_info, has_magic
from ensemble_runtime.config.model_description import LastOperator, ModelEvidence, Signature, TensorSignature
from ensemble_runtime.devices.binding import thread_count
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.process import describe_exit

ALLOW_PICKLE = ContextVar("ALLOW_PICKLE", default=False)
"""Stands for `model.allowPickle` where there is no manifest yet, as in `ensemblectl init --allow-pickle`."""
MAX_FEATURES = 65536
_MAX_MESSAGE_BYTES = 1024
_TRIAL_BYTES, _THREAD_BYTES, _MAX_EXPANSION = 2**29, 2**24, 200
"""The memory of a trial load: a fixed part, a stack for each CPU, and a multiple of the file's size."""
_SOURCE_LOCATION = re.compile(r"(\[[\d:]+\] )?\S+\.(cc|cpp|h):\d+: ")


class TabularBackend(ModelBackend):
    """A library whose models map a table of features to one output. They compute on CPU, whatever the device."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._tried: set[tuple[Path, int, int]] = set()

    @abstractmethod
    def parse(self, path: Path, threads: int) -> Estimator:
        """Load a file with its library, which may raise anything or crash if the file is corrupt."""

    def is_pickled(self, path: Path) -> bool:
        """Return whether `parse` would unpickle the file."""
        return False

    def detect(self, path: Path) -> bool:
        return has_magic(path, self.name) or super().detect(path)

    def read_signature(self, path: Path) -> Signature:
        """See `ModelBackend.read_signature`. The only input has all features, with codes for text categories."""
        return self.read_source_signature(path, None)

    def read_source_signature(self, path: Path, source: ModelSource | None) -> Signature:
        estimator = self._open(path, source)
        features, is_wide = estimator.features, estimator.needs_float64
        if is_wide is None:
            is_wide = estimator.read_forest is not None and estimator.read_forest().has_float64_thresholds()
        table = TensorSignature(
            name="input",
            datatype=Datatype.FP64 if is_wide else Datatype.FP32,
            shape=(-1, len(features)),
            text_columns={
                i: next((text for text in feature.categories if isinstance(text, str) and text.strip()), "")
                for i, feature in enumerate(features)
                if feature.takes_text or feature.has_text_categories
            },
        )
        width = self._predict(path, estimator, np.zeros((1, len(features)))).shape[1]
        classes = tuple(map(_format_class, estimator.classes)) if len(estimator.classes) == width else ()
        output = TensorSignature(name=estimator.output, datatype=Datatype.FP32, shape=(-1, width), classes=classes)
        return Signature(
            format=self.name,
            inputs=(table,),
            outputs=(output,),
            notes=tuple(estimator.notes),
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
        return TabularModel(self._open(path, member.model, thread_count(device)), member, inputs, outputs)

    def open_unchecked(self, path: Path, signature: Signature) -> UncheckedModel:
        estimator = self._open(path)
        return lambda batch: [(estimator.output, self._predict(path, estimator, batch[0]))]

    def read_evidence(self, path: Path) -> ModelEvidence:
        estimator = self._open(path)
        names = json.dumps([feature.name for feature in estimator.features], ensure_ascii=False)
        # XGBoost's objective for two independent labels is also the one for two classes.
        objective = "" if estimator.operator is LastOperator.SIGMOID else estimator.objective
        metadata = {"objective": objective, "feature_names": names}
        return ModelEvidence(operators=(estimator.operator,), metadata=metadata)

    def architecture_parts(self, path: Path) -> Iterable[bytes]:
        """Return a constant: any models of one library can run in turn in one process, which saves handovers."""
        return [b"tabular"]

    def _predict(self, path: Path, estimator: Estimator, rows: Array) -> Array:
        """Run a model without a manifest, with valid values in its categorical features."""
        member = Member(name="model", model=ModelSource(uri=path.absolute().as_uri(), format=self.name))
        table = TensorSpec(name="input", datatype=Datatype.FP64, shape=rows.shape[1:])
        output = TensorSpec(name=estimator.output, datatype=Datatype.FP32, shape=(-1,))
        return TabularModel(estimator, member, [table], [output]).predict([estimator.example_rows(rows)])[0]

    def _open(self, path: Path, source: ModelSource | None = None, threads: int = 1) -> Estimator:
        """Load a file that a child process has loaded and run first.

        Raises:
            ModelInvalidError: The file is not a valid model, or needs an opt-in.
            ImportError: The library is not installed.
        """
        if self.is_pickled(path) and not (source.allow_pickle if source else ALLOW_PICKLE.get()):
            raise ModelInvalidError(
                "not a skops file, and a pickled model can run code when it is loaded; save it with `skops.io.dump`, "
                f"or if you trust it, {'set `model.allowPickle: true`' if source else 'pass --allow-pickle'}"
            )
        status = path.stat()
        if (key := (path, status.st_size, status.st_mtime_ns)) not in self._tried:
            for module in format_info(self.name).preload:
                try:
                    import_module(module)
                except OSError as error:
                    raise ModelInvalidError(f"{module} cannot be imported: {error}; install libgomp1") from error
            _try_in_child(self.name, lambda: self._try(path))
            self._tried.add(key)
        return self.parse(path, threads)

    def _try(self, path: Path) -> None:
        _limit_memory(_TRIAL_BYTES + _THREAD_BYTES * (os.cpu_count() or 1) + _MAX_EXPANSION * path.stat().st_size)
        estimator = self.parse(path, 1)
        if not 0 < len(estimator.features) <= MAX_FEATURES:
            raise ModelInvalidError(f"got {len(estimator.features)} features, expected 1 to {MAX_FEATURES}")
        if estimator.read_forest is not None:
            estimator.read_forest()  # checks the trees
        self._predict(path, estimator, np.random.default_rng(0).random((8, len(estimator.features))))


def classify_objective(*, is_classifier: bool, has_independent_labels: bool) -> LastOperator:
    """Return the operator that describes the predictions of a known objective."""
    if has_independent_labels:
        return LastOperator.SIGMOID
    return LastOperator.CLASSIFIER if is_classifier else LastOperator.REGRESSOR


def _format_class(label: object) -> str:
    """Spell a class as the index that libraries without class names use, if it is 1.0 or True."""
    is_number = isinstance(label, int | float | np.number | np.bool_)
    return f"{label:.0f}" if is_number and label == round(float(label)) else str(label)  # type: ignore[arg-type]


def _limit_memory(further_bytes: int) -> None:
    """Limit the growth of this process, since a corrupt length makes XGBoost fill all memory."""
    used = int(Path("/proc/self/statm").read_text().split()[5]) * mmap.PAGESIZE
    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    if soft == resource.RLIM_INFINITY or used + further_bytes < soft:
        resource.setrlimit(resource.RLIMIT_DATA, (used + further_bytes, hard))


def _try_in_child(library: str, attempt: Callable[[], None]) -> None:
    """Run a function in a forked child, since the libraries abort or segfault on some corrupt files.

    Raises:
        ModelInvalidError: The function raised, or the child died.
    """
    from ensemble_runtime.backends.onnx.session import run_in_child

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
