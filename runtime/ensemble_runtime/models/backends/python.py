"""Custom Python members: a class with `load` and `predict`, in a source file or in a zip archive with its weights.

Detection and signatures only parse the source. Code runs in `PythonBackend.load` alone, which requires `allowCode`.
"""

from __future__ import annotations

import ast
import contextlib
import re
import shutil
import sys
import tempfile
import traceback
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
from pydantic import ValidationError

from ensemble_runtime.config import ColumnType, Datatype, Device, DeviceKind, Member, ModelSource, TensorSpec
from ensemble_runtime.config.model_description import (
    ColumnSignature,
    FeatureUse,
    SampleColumn,
    Signature,
    TensorSignature,
)
from ensemble_runtime.data.tables.frames import map_row_groups
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.migrations.names import parse_source
from ensemble_runtime.models.backends.base import (
    Array,
    Model,
    ModelBackend,
    ModuleWrapper,
    ModuleWrapping,
    UncheckedModel,
    cast_output,
    default_cpu_device,
    make_trusted_source,
    match_tensors,
    signature_specs,
)
from ensemble_runtime.models.backends.checks import classify_error, summarize_error
from ensemble_runtime.models.backends.example_tables import make_example_inputs, name_columns
from ensemble_runtime.models.backends.python_inputs import InputReader, make_input_reader
from ensemble_runtime.models.devices.binding import thread_count
from ensemble_runtime.models.devices.estimator_threads import limit_estimator_threads

ENTRY_FILE = "model.py"
"""The file of an archive that defines the class."""
ANY_COLUMNS = "DataFrame"
"""The `inputs` of a class that takes all columns of the manifest."""
_MAX_NAME_LENGTH = 256
_MAX_SOURCE_BYTES = 2**22
_MAX_ARCHIVE_FILES = 100_000
_METHODS = {"load", "predict"}
_CLASS_PATTERN = re.compile(rb"^class \w", re.MULTILINE)
_BINARY_PATTERN = re.compile(rb"[\x00-\x08]")

_Attributes = dict[str, ast.expr | None]
"""The names that a class body defines, each with its value; None for a method."""


@dataclass(frozen=True, slots=True)
class LoadContext:
    """The argument of a Python member's `load` method."""

    folder: Path
    """The extracted archive, which is deleted when `load` returns. It is empty for a single source file."""
    device: str
    """``cpu`` or ``cuda:0``. The process sees only the GPU that the plan assigns to it."""
    threads: int
    """The number of cores that the model may use."""
    precision: str
    """The member's `precision`, such as ``FP32``."""


class PythonBackend(ModelBackend):
    """Loads a user's class, whose literal `inputs` and `outputs` attributes declare its signature.

    Example::

        class Doubler:
            inputs = {"x": ("FP32", [4])}
            outputs = {"y": ("FP32", [4])}

            def load(self, context):
                self.factor = 2

            def predict(self, inputs):
                return {"y": self.factor * inputs["x"]}
    """

    def detect(self, path: Path) -> bool:
        """Return whether a file is Python source that defines a class, or an archive with `ENTRY_FILE`."""
        if zipfile.is_zipfile(path):
            with contextlib.suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
                return _find_entry(archive) is not None
        with path.open("rb") as file:
            start = file.read(2**16)
        return path.suffix == ".py" or bool(_CLASS_PATTERN.search(start) and not _BINARY_PATTERN.search(start))

    def read_signature(self, path: Path) -> Signature:
        """Read the signature of the file's only model class."""
        return self._parse(path, None)

    def read_source_signature(self, path: Path, source: ModelSource) -> Signature:
        """Read the signature of the class that `className` names."""
        return self._parse(path, source.class_name)

    def _parse(self, path: Path, class_name: str | None) -> Signature:
        name, attributes = _find_class(_read_source(path), class_name)
        declared_inputs = attributes.get("inputs")
        table = _parse_table(name, declared_inputs, self.inspection.table)
        inputs = table or _parse_tensors(name, "inputs", declared_inputs)
        outputs = _parse_tensors(name, "outputs", attributes.get("outputs"))
        return Signature(format=self.name, inputs=inputs, outputs=outputs, class_name=name)

    def load(
        self,
        member: Member,
        path: Path,
        inputs: tuple[TensorSpec, ...],
        outputs: tuple[TensorSpec, ...],
        device: Device,
    ) -> Model:
        """Import the file, create the class and call its `load`; see `ModelBackend.load`."""
        if not member.model.allow_code:
            raise ModelInvalidError("loading this file runs its code; if you trust it, set `allowCode: true`")
        signature = self.read_source_signature(path, member.model)
        _, own_outputs = signature_specs(signature)
        reader = make_input_reader(signature, member, inputs)
        given = match_tensors("outputs", [x.name for x in own_outputs], outputs, member.outputs)
        instance = _create_instance(path, str(signature.class_name), device, member.precision.value)
        return PythonModel(instance, reader, [(own_outputs[i], spec) for i, spec in zip(given, outputs, strict=True)])

    def open_unchecked(self, path: Path, signature: Signature) -> UncheckedModel:
        """See `ModelBackend.open_unchecked`. A table's batch is synthetic numbers, or else its cells as BYTES."""
        table = signature.inputs[0]
        if not table.takes_frame:
            return super().open_unchecked(path, signature)
        columns = list(table.features)
        specs, _ = make_example_inputs(columns, np.zeros((1, len(columns))))
        _, outputs = signature_specs(signature)
        source = make_trusted_source(path, signature, self.inspection)
        member = Member.model_construct(name="model", model=source, columns=name_columns(columns))
        model = self.load(member, path, tuple(specs), outputs, default_cpu_device())

        def run(batch: Sequence[Array]) -> list[tuple[str | None, Any]]:
            filled = columns
            numbers = batch[0]
            if batch[0].dtype.kind == "S":
                cells = np.char.decode(batch[0]).T.tolist()
                filled = [x.model_copy(update={"examples": tuple(own)}) for x, own in zip(columns, cells, strict=True)]
                numbers = np.zeros(batch[0].shape)
            results = model.predict(make_example_inputs(filled, numbers)[1])
            return [(spec.name, values) for spec, values in zip(outputs, results, strict=True)]

        return run


class PythonModel:
    """Adapts a user's object, which takes a DataFrame or arrays by name, to the `Model` protocol."""

    def __init__(self, instance: Any, reader: InputReader, outputs: Sequence[tuple[TensorSpec, TensorSpec]]) -> None:
        """`outputs` pairs the class's outputs with the manifest's."""
        self._instance = instance
        self._reader = reader
        self._outputs = outputs

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        return map_row_groups(self._predict_group, self._reader.varying, inputs)

    @property
    def can_wrap_module(self) -> bool:
        """See `ModuleWrapping`. Only the classes that `save` writes support it."""
        return isinstance(self._instance, ModuleWrapping) and self._instance.can_wrap_module

    def wrap_module(self, wrap: ModuleWrapper) -> PythonModel:
        """See `ModuleWrapping`."""
        return PythonModel(self._instance.wrap_module(wrap), self._reader, self._outputs)

    def _predict_group(self, inputs: Sequence[Array]) -> list[Array]:
        with contextlib.redirect_stdout(sys.stderr):
            results = self._instance.predict(self._reader.read(inputs))
        if not isinstance(results, Mapping):
            raise ModelInvalidError(f"`predict` returned {type(results).__name__}, expected a dict of arrays by name")
        if missing := [own.name for own, _ in self._outputs if own.name not in results]:
            raise ModelInvalidError(f"`predict` returned no '{missing[0]}', which the class declares in `outputs`")
        return [cast_output(np.asarray(results[own.name]), spec) for own, spec in self._outputs]


def _find_entry(archive: zipfile.ZipFile) -> str | None:
    """Return the name of `ENTRY_FILE` at the root of an archive, or in one of its top-level folders."""
    names = archive.namelist()
    nested = [name for name in names if name.partition("/")[2] == ENTRY_FILE]
    return ENTRY_FILE if ENTRY_FILE in names else nested[0] if len(nested) == 1 else None


def _read_source(path: Path) -> bytes:
    with contextlib.ExitStack() as stack:
        if not zipfile.is_zipfile(path):
            source = stack.enter_context(path.open("rb")).read(_MAX_SOURCE_BYTES + 1)
        elif entry := _find_entry(archive := stack.enter_context(zipfile.ZipFile(path))):
            source = stack.enter_context(archive.open(entry)).read(_MAX_SOURCE_BYTES + 1)
        else:
            raise ModelInvalidError(f"the archive has no {ENTRY_FILE}; put the class into a file of that name")
    if source.startswith(b"PK\x03\x04"):
        raise ModelInvalidError("a truncated zip archive; create or download it again")
    if len(source) > _MAX_SOURCE_BYTES:
        raise ModelInvalidError(f"more than {_MAX_SOURCE_BYTES >> 20} MiB of source; put weights into a zip archive")
    return source


def _find_class(source: bytes, name: str | None) -> tuple[str, _Attributes]:
    """Return the name and attributes of a model class, including those inherited from classes of the same file."""
    try:
        module = ast.parse(source)
    except SyntaxError as error:
        raise ModelInvalidError(f"invalid Python in line {error.lineno or 1}: {error.msg}") from error
    classes: dict[str, _Attributes] = {}
    for node in (node for node in module.body if isinstance(node, ast.ClassDef)):
        attributes: _Attributes = {}
        for base in reversed(node.bases):
            attributes |= classes.get(ast.unparse(base), {})
        for item in node.body:
            match item:
                case ast.FunctionDef(name=key):
                    attributes[key] = None
                case ast.Assign(targets=[ast.Name(id=key)]) | ast.AnnAssign(target=ast.Name(id=key)):
                    attributes[key] = item.value
        classes[node.name] = attributes
    if name is not None:
        if name not in classes:
            raise ModelInvalidError(f"`className`: got {name}, but the file defines {', '.join(classes) or 'no class'}")
        return name, classes[name]
    models = [name for name, attributes in classes.items() if attributes.keys() >= _METHODS]
    if not models:
        raise ModelInvalidError("Python source without a model; expected a class with the methods `load` and `predict`")
    if len(models) > 1:
        raise ModelInvalidError(f"several model classes ({', '.join(models)}); write a manifest that sets `className`")
    return models[0], classes[models[0]]


def _evaluate_literal(node: ast.expr | None) -> object:
    """Return the value of a literal, or None for any other expression."""
    try:
        return None if node is None else ast.literal_eval(node)
    except (ValueError, TypeError):
        return None


def _parse_table(class_name: str, node: ast.expr | None, sample: Sequence[SampleColumn]) -> tuple[TensorSignature, ...]:
    """Return the signature of a class that takes a DataFrame, or nothing if it takes tensors."""
    declared = _evaluate_literal(node)
    takes_any_columns = declared == ANY_COLUMNS
    if takes_any_columns:
        types = {column.name: column.type for column in sample}
    elif isinstance(declared, dict) and declared and all(isinstance(value, str) for value in declared.values()):
        types = {str(name): _parse_column_type(class_name, name, text) for name, text in declared.items()}
    else:
        return ()
    features = tuple(
        ColumnSignature(
            name=name, use=FeatureUse.UNKNOWN, type=own, is_text=own.needs_text or own is ColumnType.CATEGORY
        )
        for name, own in types.items()
    )
    table = TensorSignature(
        name="input",
        datatype=Datatype.FP64,
        shape=(-1, len(features)),
        features=features,
        takes_frame=True,
        takes_any_columns=takes_any_columns,
    )
    return (table,)


def _parse_column_type(class_name: str, column: object, text: str) -> ColumnType:
    try:
        return ColumnType(text)
    except ValueError:
        raise ModelInvalidError(
            f"{class_name}.inputs['{column}']: got '{text}', expected one of {', '.join(ColumnType)}, or a datatype "
            'with a shape, e.g. ("FP32", [1])'
        ) from None


def _parse_tensors(class_name: str, field: str, node: ast.expr | None) -> tuple[TensorSignature, ...]:
    declared = _evaluate_literal(node)
    if not isinstance(declared, dict) or not declared:
        raise ModelInvalidError(
            f"{class_name}.{field}: expected a literal class attribute that maps each name to a datatype and a shape "
            f'without the batch axis, e.g. {field} = {{"x": ("FP32", [4])}}'
        )
    return tuple(_parse_tensor(f"{class_name}.{field}[{name!r}]", name, entry) for name, entry in declared.items())


def _parse_tensor(place: str, name: object, entry: object) -> TensorSignature:
    if not isinstance(name, str) or not 0 < len(name) <= _MAX_NAME_LENGTH:
        raise ModelInvalidError(f"{place}: expected a name of 1 to {_MAX_NAME_LENGTH} characters")
    if not isinstance(entry, tuple | list) or len(entry) != 2:
        raise ModelInvalidError(f'{place}: got {entry!r}, expected a datatype and a shape, e.g. ("FP32", [4])')
    try:
        # The class may use any name; `init` derives one that is valid on the wire.
        spec = TensorSpec(name="tensor", datatype=entry[0], shape=entry[1])
    except ValidationError as error:
        raise ModelInvalidError(f"{place}: got {entry!r}; {error.errors()[0]['msg']}") from error
    return TensorSignature(name=name, datatype=spec.datatype, shape=(-1, *spec.shape))


def _create_instance(path: Path, class_name: str, device: Device, precision: str) -> Any:
    """Run the user's module, and return a loaded instance of its class."""
    target = "cuda:0" if device.kind is DeviceKind.GPU else "cpu"

    def create(model_class: Any, folder: Path) -> Any:
        instance = model_class()
        instance.load(LoadContext(folder, target, thread_count(device), precision))
        return instance

    return instantiate_class(path, class_name, create, thread_count(device))


def instantiate_class(path: Path, class_name: str, create: Callable[[Any, Path], Any], threads: int = 1) -> Any:
    """Run a user's source file or archive, and return what `create` makes of the class and the extracted folder.

    The estimators that the code has loaded then predict with at most `threads` threads.
    """
    with tempfile.TemporaryDirectory(prefix="ensembles-") as name:
        folder, file = Path(name), path
        if zipfile.is_zipfile(path):
            file = _extract(path, folder)
            folder = file.parent
        try:
            with _isolated_module(file, folder) as module, contextlib.redirect_stdout(sys.stderr):
                # Not imported, since cached bytecode beside the file is not covered by its digest.
                code = compile(parse_source(file.read_bytes(), str(file)), file, "exec", dont_inherit=True)
                exec(code, vars(module))  # noqa: S102
                instance = create(getattr(module, class_name), folder)
        except (Exception, SystemExit) as error:
            lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == str(file)]
            message = f"{class_name} failed to load{f' in line {lines[-1]}' if lines else ''}: {summarize_error(error)}"
            if isinstance(error, ModuleNotFoundError):
                message += "; install the package, or in a cluster set `placement.image` to an image that has it"
            raise classify_error(error, message) from error
    limit_estimator_threads([instance, vars(type(instance)), vars(module)], threads)
    return instance


def _extract(path: Path, folder: Path) -> Path:
    """Extract an archive, and return the path of its `ENTRY_FILE`. `zipfile` writes nothing outside the folder."""
    with zipfile.ZipFile(path) as archive:
        files, free = archive.infolist(), shutil.disk_usage(folder).free
        if (size := sum(file.file_size for file in files)) > free or len(files) > _MAX_ARCHIVE_FILES:
            raise ModelInvalidError(
                f"the archive holds {size} bytes in {len(files)} files, expected at most the {free} bytes that are "
                f"free in {folder.parent} and {_MAX_ARCHIVE_FILES} files; set TMPDIR, or make the archive smaller"
            )
        archive.extractall(folder)
        return Path(archive.extract(str(_find_entry(archive)), folder))


@contextlib.contextmanager
def _isolated_module(file: Path, folder: Path) -> Iterator[ModuleType]:
    """Yield an empty module for `file`, make `folder` importable, and afterwards forget the modules of both.

    Members may share a process, and each must get its own `utils`.
    """
    module, known = ModuleType(Path(ENTRY_FILE).stem), set(sys.modules)
    module.__file__ = str(file)
    sys.modules[module.__name__] = module
    sys.path.insert(0, str(folder))
    try:
        yield module
    finally:
        own = {module.__name__, *(name for name in sys.modules.keys() - known if _is_from_folder(name, folder))}
        for name in own:
            sys.modules.pop(name, None)
        sys.path[:] = [entry for entry in sys.path if not str(entry).startswith(str(folder))]


def _is_from_folder(name: str, folder: Path) -> bool:
    spec = getattr(sys.modules[name], "__spec__", None)
    places = [spec.origin, *(spec.submodule_search_locations or ())] if spec else []
    return any(str(place).startswith(str(folder)) for place in places)
