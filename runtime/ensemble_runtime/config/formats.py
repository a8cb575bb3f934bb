"""Facts about model formats that the operator can read without importing a backend or its libraries."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from functools import cache
from importlib.metadata import entry_points
from pathlib import Path
from typing import Annotated, Literal, Protocol

from pydantic import AfterValidator, StringConstraints

from ensemble_runtime.config.base import ModelFormat

BACKENDS_GROUP = "ensembles.backends"
"""Entry-point group of `ModelBackend` classes; an entry's name is the value of `model.format`."""
FORMATS_GROUP = "ensembles.formats"
"""Entry-point group in which a plug-in may register a `FormatInfo` under its backend's name."""
SAMPLES_FORMAT = "Samples"
"""The format under which a samples file is fetched like a model. No backend loads it."""
FILE_FORMAT = "TransformFile"
"""The format under which a transform's file is fetched like a model. No backend loads it."""


def canonical_format(name: str) -> str:
    """Return the `ModelFormat` member for a built-in name in any case, and any other name unchanged."""
    try:
        return ModelFormat(name)
    except ValueError:
        return name


FormatName = Annotated[
    str, StringConstraints(pattern=r"^[A-Za-z][A-Za-z0-9]*$", max_length=63), AfterValidator(canonical_format)
]
"""A `ModelFormat` member, or the name of a plug-in's backend."""


@dataclass(frozen=True, slots=True)
class FormatInfo:
    """Requirements and capabilities of a model format. The defaults suit a simple plug-in."""

    suffixes: tuple[str, ...] = ()
    """Lower-case file suffixes that `ensemblectl init` searches a folder for."""
    extra: str | None = None
    """The extra of ensemblectl that installs the format's libraries."""
    image: Literal["onnx", "full"] = "onnx"
    """The smallest runtime image that serves the format on CPU."""
    preload: tuple[str, ...] = ()
    """Modules that the fork server imports, so that processes share them."""
    is_tokenizer: bool = False
    """The file is a tokenizer: it is valid as `prepare`, but not as `model`."""
    can_preprocess: bool = False
    """The format is valid as a member's `prepare`. The CRD allows this for built-in formats only."""
    supports_partitioning: bool = False
    """A model can be split over two devices."""
    may_contain_pickle: bool = False
    """Files may hold pickled objects. Without `model.allowPickle`, they must pass `ModelBackend.reject_pickle`."""
    runs_code: bool = False
    """The file is a program. A source needs `allowCode` and `className`, and a cluster needs `allowCustomCode`."""
    has_external_data: bool = False
    """Weights may be stored in ONNX external data files, which are fetched and hashed with the model."""
    reshapes_inputs: bool = False
    """The backend adds and drops axes of length 1 to fit the shapes in the file."""
    has_fixed_precision: bool = False
    """The file determines the precision; the backend does not convert it."""
    has_traced_shapes: bool = False
    """Shapes in the signature are those of the tracing example, so other sizes may work too."""
    has_global_tf32: bool = False
    """The library's TF32 switch applies to the whole process."""
    checks_gpu_indices: bool = False
    """An out-of-range index on a GPU does not destroy the CUDA context."""
    magic: bytes | None = None
    """A regular expression for the start of a file. It identifies files with a common suffix such as `.json`."""
    is_tabular: bool = False
    """The backend matches the file's features to the inputs' `columns` by name, and always computes on CPU."""
    gpu_framework: Literal["onnx", "torch"] | None = None
    """The library in the GPU images that computes the format. It decides which CUDA build a GPU needs."""
    supports_int8: bool = False
    """An engine can quantize the model from a member's `calibration`."""
    imports_modules: bool = False
    """A pickled file may import the Python files that `model.modules` lists."""


def _describe_tabular(extra: str, suffixes: tuple[str, ...], magic: bytes, *modules: str) -> FormatInfo:
    own = (f"ensemble_runtime.models.backends.trees.{extra}", "ensemble_runtime.models.backends.onnx.model", "onnx")
    return FormatInfo(suffixes, extra, preload=(*modules, *own), magic=magic, is_tabular=True)


_SKOPS = "skops.io"
_TORCH = FormatInfo(
    extra="torch",
    image="full",
    preload=(
        "ensemble_runtime.models.backends.torch.model",
        "ensemble_runtime.models.engines.torchscript",
        "ensemble_runtime.models.engines.torch_onnx",
        # torch imports these on its first export to ONNX.
        "onnx",
        "torch.onnx._internal.torchscript_exporter.utils",
        "torch.onnx._internal.torchscript_exporter.symbolic_opset17",
    ),
    has_global_tf32=True,
    gpu_framework="torch",
)
_BUILT_IN: dict[str, FormatInfo] = {
    ModelFormat.ONNX: FormatInfo(
        suffixes=(".onnx",),
        extra="runtime",
        preload=("ensemble_runtime.models.backends.onnx.model",),
        can_preprocess=True,
        supports_partitioning=True,
        has_external_data=True,
        reshapes_inputs=True,
        has_fixed_precision=True,
        checks_gpu_indices=True,
        gpu_framework="onnx",
        supports_int8=True,
    ),
    ModelFormat.TORCH_EXPORT: replace(
        _TORCH,
        suffixes=(".pt2",),
        # torch.export.load imports the last module on its first call.
        preload=(*_TORCH.preload, "ensemble_runtime.models.backends.torch.export", "torch.export._trace"),
        may_contain_pickle=True,
    ),
    ModelFormat.TORCH_SCRIPT: replace(
        _TORCH, suffixes=(".pt", ".pth", ".ts", ".jit", ".torchscript"), has_traced_shapes=True
    ),
    ModelFormat.XGBOOST: _describe_tabular(
        "xgboost", (".ubj",), rb'\s*\{\s*("|L\0{7}\x07)learner("\s*:\s*)?\{\s*("|L\0{7}\n)attributes', "xgboost"
    ),
    ModelFormat.LIGHTGBM: _describe_tabular("lightgbm", (), rb"(\xef\xbb\xbf)?tree\r?\nversion=", "lightgbm"),
    ModelFormat.CATBOOST: _describe_tabular("catboost", (".cbm",), rb"CBM1", "catboost"),
    ModelFormat.SKLEARN: replace(
        _describe_tabular(
            "sklearn",
            (".skops", ".joblib"),
            rb"(?s)\x80[\x02-\x05].{0,16}(sklearn|xgboost|lightgbm|catboost)\.",
            *(_SKOPS, "sklearn.compose", "sklearn.ensemble", "sklearn.pipeline", "pandas"),
        ),
        may_contain_pickle=True,
        imports_modules=True,
    ),
    ModelFormat.TOKENIZER: FormatInfo(
        extra="tokenizers",
        preload=("ensemble_runtime.models.backends.tokenizer",),
        is_tokenizer=True,
        can_preprocess=True,
    ),
    # No suffixes: the Python files and archives in a folder of models are rarely members.
    ModelFormat.PYTHON: FormatInfo(
        preload=("ensemble_runtime.models.backends.python",), can_preprocess=True, runs_code=True
    ),
}


def format_info(name: str) -> FormatInfo:
    """Return the description of a format.

    A plug-in that registers no `FormatInfo`, or is not installed here, gets the defaults and its name as the suffix.
    """
    if name in (SAMPLES_FORMAT, FILE_FORMAT):  # a search for plug-ins would read the metadata of every package
        return FormatInfo(suffixes=())
    return _BUILT_IN.get(name) or _plugin_info(name)


SAVED_CLASS = "Member"
"""The `className` of a Python member in which `save` has stored code for a CPU."""
SAVED_TORCH_CLASS = "SavedTorchMember"
"""The `className` of a Python member in which `save` has stored torch code that runs on any device."""
_SAVED_TORCH = replace(
    _BUILT_IN[ModelFormat.PYTHON], extra="torch", image="full", has_global_tf32=True, gpu_framework="torch"
)


class _Source(Protocol):
    @property
    def format(self) -> str: ...

    @property
    def class_name(self) -> str | None: ...


def source_info(source: _Source) -> FormatInfo:
    """Return the description of a model's format, with the library that a saved Python member is known to need."""
    return _SAVED_TORCH if source.class_name == SAVED_TORCH_CLASS else format_info(source.format)


def list_format_modules(name: str, *, is_pickled: bool = False) -> tuple[str, ...]:
    """Return the modules to import before a file is loaded. A pickle needs no skops, which imports all estimators."""
    modules = format_info(name).preload
    if name == ModelFormat.SKLEARN and is_pickled:
        return tuple(module for module in modules if module != _SKOPS)
    return modules


@cache
def _plugin_info(name: str) -> FormatInfo:
    for entry in entry_points(group=FORMATS_GROUP, name=name):
        info: FormatInfo = entry.load()
        return info
    return FormatInfo(suffixes=(f".{name.lower()}",))


@cache
def installed_formats() -> tuple[str, ...]:
    """Return the names of the built-in formats, then those of installed plug-ins. No backend is imported."""
    return tuple(dict.fromkeys([*ModelFormat, *sorted(entry_points(group=BACKENDS_GROUP).names)]))


def model_suffixes() -> tuple[str, ...]:
    """Return the file suffixes of all installed formats."""
    names = dict.fromkeys([*_BUILT_IN, *installed_formats()])
    return tuple(dict.fromkeys(suffix for name in names for suffix in format_info(name).suffixes))


MAGIC_BYTES = 256
"""The length of the header in which a format's magic is searched."""


def is_model_header(header: bytes) -> bool:
    """Return whether the first bytes of a file are the magic of an installed format."""
    patterns = (format_info(name).magic for name in installed_formats())
    return any(pattern is not None and re.match(pattern, header) for pattern in patterns)


def has_magic(path: Path, name: str) -> bool:
    """Return whether a file starts with the magic of a format. An unreadable file does not."""
    if (magic := format_info(name).magic) is None:
        return False
    try:
        with path.open("rb") as file:
            return re.match(magic, file.read(MAGIC_BYTES)) is not None
    except OSError:
        return False


def is_model_file(path: Path) -> bool:
    """Return whether a path is a file with the suffix or the magic of an installed format."""
    return path.is_file() and (
        path.suffix.lower() in model_suffixes() or any(has_magic(path, name) for name in installed_formats())
    )
