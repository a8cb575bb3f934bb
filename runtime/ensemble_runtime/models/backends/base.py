"""The `ModelBackend` extension point, the `Model` protocol, and helpers that map a model's tensors to the manifest."""

from __future__ import annotations

import logging
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, Device, DeviceKind, Member, ModelSource, Precision, TensorSpec
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.model_description import ModelEvidence, SampleColumn, Signature, TensorSignature
from ensemble_runtime.data.tables.columns import format_names
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.pickles import has_pickle

logger = logging.getLogger(__name__)

Array = NDArray[Any]
Rows = slice | list[int] | NDArray[np.integer[Any]]
"""Row indices into a table."""
SumTerms = tuple[tuple[int, float], ...]
"""The terms of a weighted sum of outputs, as (output index, weight) in summation order."""
UncheckedModel = Callable[[Sequence[Array]], list[tuple[str | None, Any]]]
"""Maps one array per input, in the file's order, to the model's raw outputs and their names."""

NOT_A_MODEL = "not a model; expected ONNX, torch.export or TorchScript"
"""The error message for a file in no recognized format."""

_DTYPES = {datatype: np.dtype(datatype.numpy) for datatype in Datatype}
_TEXT = Datatype.BYTES  # enum attribute access is slow


class Model(Protocol):
    """A loaded model. It may also have the attributes that `ModelAttributes` declares."""

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """Run inference on one batch.

        Args:
            inputs: One array per manifest input, in the manifest's order and datatype, of shape (rows, *shape).
                The model must not modify them or keep them after the call.

        Returns:
            One array per manifest output, in the manifest's order and datatype, of shape (rows, *shape). The next
            call may overwrite them.

        Raises:
            Exception: Any error of the model on these rows.
        """


ModuleWrapper = Callable[[Any, Callable[..., Any]], Callable[..., Any]]
"""Takes a torch module and the function that calls it, and returns a replacement for that function."""


@runtime_checkable
class ModuleWrapping(Protocol):
    """A model that calls one torch module, and lets a CUDA graph replace that call."""

    @property
    def can_wrap_module(self) -> bool:
        """Whether the module is on a GPU, and needs no gradients."""

    def wrap_module(self, wrap: ModuleWrapper) -> Model:
        """Return a model with the same weights, which calls the result of `wrap`."""


@dataclass(frozen=True)
class Inspection:
    """The user's options for reading a file that no manifest describes yet, as in `ensemblectl init`."""

    allow_pickle: bool = False
    """It stands for `model.allowPickle`."""
    table: Sequence[SampleColumn] = ()
    """The rows of `--data`, from which a signature takes the types that its file does not record."""


DEFAULT_INSPECTION = Inspection()


class ModelBackend(ABC):
    """A model file format: detects its files, reads their signatures and loads them.

    Register a subclass in the entry-point group ``ensembles.backends``, under the name that manifests use as
    `model.format`. Import heavy libraries inside the methods, since format detection imports every backend. Check the
    result with `check_backend`.

    Example::

        class LinearBackend(ModelBackend):
            def read_signature(self, path):
                features, classes = np.load(path).shape
                x = TensorSignature(name="x", datatype=Datatype.FP32, shape=(-1, features))
                y = TensorSignature(name="y", datatype=Datatype.FP32, shape=(-1, classes))
                return Signature(format=self.name, inputs=(x,), outputs=(y,))

            def load(self, member, path, inputs, outputs, device):
                return LinearModel(np.load(path))  # any object with `Model.predict`
    """

    inspection = DEFAULT_INSPECTION

    def __init__(self, name: str) -> None:
        self.name = name

    @abstractmethod
    def read_signature(self, path: Path) -> Signature:
        """Read a file's inputs, outputs and class names without running the model or any code from the file.

        Raises:
            Exception: The file is not valid in this format. The caller reports it as `ModelInvalidError`.
        """

    @abstractmethod
    def load(
        self,
        member: Member,
        path: Path,
        inputs: tuple[TensorSpec, ...],
        outputs: tuple[TensorSpec, ...],
        device: Device,
    ) -> Model:
        """Load a file as the reference model, against which engines are verified.

        Args:
            member: The member, with its precision and tensor name overrides.
            path: The file, whose digest has been verified. A file in the model cache has no suffix.
            inputs: The manifest's inputs; see `match_tensors`.
            outputs: The manifest's outputs; see `match_tensors` and `cast_output`.
            device: The GPU or CPU set that this process is bound to.

        Raises:
            Exception: The file is invalid or does not fit the manifest. The caller classifies any exception that is
                not an `EnsembleError`.
        """

    def detect(self, path: Path) -> bool:
        """Return whether a file is in this format.

        The default checks the suffix. Check the content instead to detect downloaded files too. This is called on files
        of any format and without the user's permission, so it must not unpickle them.
        """
        return path.suffix.lower() in format_info(self.name).suffixes

    def reject_pickle(self, path: Path) -> None:
        """Reject a file that could run code, without unpickling it.

        If the format's `FormatInfo` sets `may_contain_pickle` and the user has not set `allowPickle`, this is called
        before the file is read or loaded. The default finds what `has_pickle` does; override it for other containers.

        Raises:
            ModelInvalidError: The file needs `allowPickle`.
        """
        if has_pickle(path):
            raise ModelInvalidError(
                "holds pickled objects, which can run code when they are loaded; if you trust the file, set "
                "`model.allowPickle: true`, or pass --allow-pickle to `ensemblectl init`"
            )

    def read_source_signature(self, path: Path, source: ModelSource) -> Signature:
        """Read the signature of the model that a manifest's source selects. Most files hold only one."""
        return self.read_signature(path)

    def open_unchecked(self, path: Path, signature: Signature) -> UncheckedModel:
        """Open a file on CPU without a manifest, so that `ensemblectl init` can run synthetic inputs through it.

        The default calls `load` with tensors taken from the signature. Override it if only a run reveals the outputs.
        The caller must have the user's permission if the format runs code.
        """
        inputs, outputs = signature_specs(signature)
        member = Member(name="model", model=make_trusted_source(path, signature, self.inspection))
        model = self.load(member, path, inputs, outputs, default_cpu_device())
        names = [tensor.name for tensor in signature.outputs or ()]
        return lambda batch: [(name, array.copy()) for name, array in zip(names, model.predict(batch), strict=True)]

    def read_evidence(self, path: Path) -> ModelEvidence:
        """Return the last operators and the metadata, from which `ensemblectl init` infers the kind of each output."""
        return ModelEvidence()

    def read_lowest_precision(self, path: Path) -> Precision:
        """Return the lowest precision that the file itself computes in. Checks of its outputs use that tolerance."""
        return Precision.FP32

    def architecture_parts(self, path: Path) -> Iterable[bytes] | None:
        """Return bytes that are equal for models that differ only in their weights, or None if that is unknown."""
        return None


def make_trusted_source(path: Path, signature: Signature, inspection: Inspection = DEFAULT_INSPECTION) -> ModelSource:
    """Return the source of a local file, with permission to run its code if it is a program."""
    name = signature.class_name
    return ModelSource(
        uri=path.absolute().as_uri(),
        format=signature.format,
        class_name=name,
        allow_code=bool(name),
        allow_pickle=bool(signature.modules) or (signature.is_pickled and inspection.allow_pickle),
        modules=signature.modules or None,
    )


def signature_specs(signature: Signature) -> tuple[tuple[TensorSpec, ...], tuple[TensorSpec, ...]]:
    """Return the manifest inputs and outputs that correspond to a signature.

    Raises:
        ModelInvalidError: The signature lacks outputs, a datatype or a shape.
    """

    def to_spec(tensor: TensorSignature, default_name: str) -> TensorSpec:
        name = tensor.name or default_name
        if tensor.datatype is None or not tensor.shape:
            raise ModelInvalidError(f"the {signature.format} signature has no datatype or shape for '{name}'")
        # Not validated: a model may use names that are invalid on the wire.
        return TensorSpec.model_construct(name=name, datatype=tensor.datatype, shape=tensor.shape[1:])

    if not signature.outputs:
        raise ModelInvalidError(f"the {signature.format} signature has no outputs")
    return (
        tuple(to_spec(tensor, f"input{i}") for i, tensor in enumerate(signature.inputs)),
        tuple(to_spec(tensor, f"output{i}") for i, tensor in enumerate(signature.outputs)),
    )


def default_cpu_device() -> Device:
    """Return a one-core device for loading a model outside a server."""
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    core = min(os.sched_getaffinity(0))
    return Device(name="cpu0", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=memory, cores=(core,))


def dtype_of(spec: TensorSpec) -> np.dtype[Any]:
    """Return the numpy dtype of a tensor. This runs on every batch, so it uses a lookup table."""
    datatype = spec.datatype
    return _DTYPES[datatype] if datatype is not _TEXT else np.dtype(spec.numpy)


def cast_output(array: Array, spec: TensorSpec) -> Array:
    """Convert an output to the datatype and axes that the manifest declares.

    Raises:
        ModelInvalidError: The cast would change the kind of value, e.g. FP32 to INT64.
    """
    if array.ndim != len(spec.shape) + 1:
        array = reshape_unit_axes(array, spec.shape)
    wanted = _DTYPES[spec.datatype]
    if array.dtype == wanted:
        return array
    if spec.text:
        return _encode_texts(array, spec)
    if not np.can_cast(array.dtype, wanted, "same_kind"):
        found = "text" if array.dtype.kind == "O" else array.dtype.name
        raise ModelInvalidError(
            f"output '{spec.name}': the model returns {found}, the manifest says {spec.datatype.value}; "
            f"change its `datatype`, or name another output in the member's `outputs`"
        )
    return array.astype(wanted)


def _encode_texts(array: NDArray[Any], spec: TensorSpec) -> NDArray[Any]:
    """Encode a model's text output as fixed-width byte strings.

    Raises:
        ModelInvalidError: The output is not text, or a string exceeds `maxBytes`.
    """
    if array.dtype.kind not in "OSU":
        raise ModelInvalidError(
            f"output '{spec.name}': the model returns {array.dtype.name}, the manifest says {spec.datatype}; change "
            "its `datatype`, or name another output in the member's `outputs`"
        )
    texts = [text if isinstance(text, bytes) else str(text).encode() for text in array.ravel().tolist()]
    if (longest := max(map(len, texts), default=0)) > spec.itemsize:
        raise ModelInvalidError(
            f"output '{spec.name}': a text of {longest} bytes, expected at most {spec.itemsize}; raise its `maxBytes`"
        )
    return np.array(texts, spec.numpy).reshape(array.shape)


def reshape_unit_axes(array: Array, shape: Sequence[int]) -> Array:
    """Add or drop axes of length 1 to fit `shape`, e.g. (rows,) to (rows, 1); otherwise return the array unchanged.

    Args:
        array: A batch-first array.
        shape: The target shape of one row; -1 is variable.
    """
    row = array.shape[1:]
    if not is_same_shape_squeezed(row, shape):
        return array
    sizes = iter([size for size in row if size != 1])
    return array.reshape(len(array), *(1 if size == 1 else next(sizes) for size in shape))


def is_same_shape_squeezed(found: Sequence[int], shape: Sequence[int]) -> bool:
    """Return whether two row shapes are equal apart from axes of length 1; -1 matches any length."""
    some, others = ([size for size in sizes if size != 1] for sizes in (found, shape))
    return len(some) == len(others) and all(a == b or -1 in (a, b) for a, b in zip(some, others, strict=True))


def match_tensors(
    field: str, found: Sequence[str | None], specs: Sequence[TensorSpec], overrides: Mapping[str, str]
) -> list[int]:
    """Return the index of the model's tensor for each manifest tensor.

    Tensors are matched by name, or by position if no names match. Extra model outputs are ignored; every model
    input must be matched.

    Args:
        field: `inputs` or `outputs`.
        found: The model's tensor names; None for an unnamed tensor.
        overrides: The member's mapping from a manifest name to the model's name or index.

    Raises:
        ModelInvalidError: The match is ambiguous or impossible; the message lists the candidates and the field to set.
    """
    indices = {name: _resolve_override(field, found, name, wanted) for name, wanted in overrides.items()}
    if unknown := indices.keys() - {spec.name for spec in specs}:
        known = format_names([spec.name for spec in specs])
        raise ModelInvalidError(f"`{field}` names {format_names(sorted(unknown))}; the manifest has {known}")
    by_name = {name: index for index, name in enumerate(found) if name is not None}
    for spec in specs:
        if spec.name in by_name and by_name[spec.name] not in indices.values():
            indices.setdefault(spec.name, by_name[spec.name])
    unmatched = [spec for spec in specs if spec.name not in indices]
    remaining = [index for index in range(len(found)) if index not in indices.values()]
    if unmatched:
        indices |= zip(
            (spec.name for spec in unmatched), _match_remaining(field, found, specs, unmatched, remaining), strict=True
        )
    elif field == "inputs" and remaining:
        raise _mismatch_error(field, found, specs)
    return [indices[spec.name] for spec in specs]


def _resolve_override(field: str, found: Sequence[str | None], name: str, wanted: str) -> int:
    if wanted in found:
        return found.index(wanted)
    if wanted.isdecimal() and int(wanted) < len(found):
        return int(wanted)
    raise ModelInvalidError(f"`{field}.{name}`: the model has no '{wanted}'; it has {_format_model_names(found)}")


def _match_remaining(
    field: str,
    found: Sequence[str | None],
    specs: Sequence[TensorSpec],
    unmatched: Sequence[TensorSpec],
    remaining: Sequence[int],
) -> Sequence[int]:
    """Return indices for the tensors that were not matched by name."""
    if len(unmatched) == len(remaining) == 1:
        if len(specs) > 1 and found[remaining[0]]:
            _warn_matched_by_elimination(field, unmatched[0].name, str(found[remaining[0]]))
        return remaining
    by_position = len(unmatched) == len(specs)  # no names match
    if by_position and len(remaining) == len(specs):
        return remaining
    if by_position and field == "outputs" and len(remaining) > len(specs) and not any(found):
        return remaining[: len(specs)]  # in a tuple, the main outputs come first
    raise _mismatch_error(field, found, specs)


@cache
def _warn_matched_by_elimination(field: str, manifest_name: str, model_name: str) -> None:
    """Warn, once per process, that two tensors were paired only because no others remained."""
    logger.warning(
        "the model's '%s' is matched to the manifest's '%s', because all others match by name; if that is wrong, map "
        "the names in the member's `%s`",
        *(model_name, manifest_name, field),
    )


def _mismatch_error(field: str, found: Sequence[str | None], specs: Sequence[TensorSpec]) -> ModelInvalidError:
    known = format_names([spec.name for spec in specs])
    counts = f"the model has {len(found)} {field}, the manifest has {len(specs)} ({known})"
    if not found:
        return ModelInvalidError(counts)
    example = f"{field}: {{{specs[-1].name}: {found[-1] or len(found) - 1}}}"
    return ModelInvalidError(
        f"{counts}; the model's are {_format_model_names(found)}: "
        f"map the names in the member's `{field}`, e.g. {example}"
    )


def _format_model_names(found: Sequence[str | None]) -> str:
    return format_names([name or f"unnamed {index}" for index, name in enumerate(found)])
