"""Pickles the user's functions with cloudpickle, together with their own modules.

A module is reduced to the attributes that the pickled code names, and so is a member, unless `predict` calls it. That
leaves behind the training data and the models that a script holds in its globals. Each attribute may bring further
code with further names, so pickling repeats until it finds nothing new.
"""

from __future__ import annotations

import inspect
import io
import marshal
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import cloudpickle

from ensemble_runtime.config.pins import CLOUDPICKLE
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.functions.layout import MODELS_KEY, Form, Value
from ensemble_runtime.programs.functions.pickled.archive import (
    MODULES_KEY,
    ArchiveHeader,
    MemberStandIn,
    add_cache,
    restore_constants,
)
from ensemble_runtime.programs.functions.predict.methods import ROUTED_METHODS, bind_method
from ensemble_runtime.programs.functions.process.settings import read_settings
from ensemble_runtime.util.processes.shared_imports import FORK_SAFE_PACKAGES
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.packing.canonical import CanonicalPickler
from ensemblectl.saving.packing.captures import Captures
from ensemblectl.saving.packing.reducers import (
    reduce_by_reference,
    reduce_compiled_model,
    reduce_keras_model,
    reduce_logging,
    reduce_open_file,
    reduce_pretrained_model,
    reduce_threading_object,
    reduce_torch_wrapper,
    reduce_transformer,
)
from ensemblectl.saving.packing.user_code import (
    import_user_package,
    is_user_module,
    list_imports,
    list_names,
    pin_packages,
    read_source_lines,
    relocate_code,
    select_installed,
    shorten_filename,
)
from ensemblectl.saving.reading.definition import Kind, LiveModel

LARGE_BYTES = 5 * 2**20
_CACHED_FUNCTION: Any = type(cache(len))
_MARSHAL_VERSION = 2
"""Later versions depend on reference counts, so equal code would get different digests."""
_LIBRARY_REDUCERS = (
    reduce_by_reference,
    reduce_compiled_model,
    reduce_keras_model,
    reduce_pretrained_model,
    reduce_threading_object,
    reduce_torch_wrapper,
    reduce_transformer,
)
_MODULE_ATTRIBUTES = {"__file__", "__package__"}


@dataclass(frozen=True)
class Pickled:
    """A pickle, and what loading it needs."""

    content: bytes
    header: ArchiveHeader
    large_objects: Mapping[str, int] = field(default_factory=dict)
    """The size in bytes of each large object that a function has captured, by its name."""


@dataclass
class _PickleFindings:
    """The code and the names that the passes have found so far."""

    captures: Captures
    """Those of all pickles of the folder, to which this one adds."""
    functions: set[FunctionType] = field(default_factory=set)
    """Those that are pickled with their code."""
    names: set[str] = field(default_factory=set)
    packages: set[str] = field(default_factory=set)
    user_modules: dict[str, ModuleType] = field(default_factory=dict)
    """Those that a function imports when it runs."""
    has_bytecode: bool = False
    """Whether the pickle has code, or a class by value. Only the version of Python that saved them loads those."""
    keeps_models: bool = False
    """Whether a member stays as it is, and does not become a `MemberStandIn`."""


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, file: Any, findings: _PickleFindings, members: Mapping[int, str]) -> None:
        """`members` has the name of each member by the `id` of its model."""
        super().__init__(file)
        self._findings = findings
        self._members = members
        file_reducers = [
            partial(reduce, files=findings.captures.files) for reduce in (reduce_logging, reduce_open_file)
        ]
        self._reducers: list[Callable[[Any], Any]] = [*file_reducers, *_LIBRARY_REDUCERS]

    def reducer_override(self, obj: Any) -> Any:
        findings = self._findings
        if id(obj) in self._members and not findings.keeps_models:
            return _reduce_to_stand_in(obj, self._members, findings.names)
        if findings.keeps_models and self._is_routed_method(obj):
            return bind_method, (obj.__self__, obj.__name__)
        if isinstance(obj, CodeType):  # cloudpickle would drop the name of its file, which a traceback needs
            findings.has_bytecode = True
            return _reduce_code(obj)
        if is_user_module(obj):
            return ModuleType, (obj.__name__,), _read_module_attributes(obj, findings.names)
        if isinstance(obj, _CACHED_FUNCTION) and is_user_module(sys.modules.get(obj.__module__)):
            return add_cache, (obj.__wrapped__, obj.cache_parameters())  # pickle would refer to it by its name
        module = obj.__name__ if isinstance(obj, ModuleType) else _get_module_name(obj)
        findings.packages.add(module)
        for reduce in self._reducers:
            if (reduced := reduce(obj)) is not NotImplemented:
                return reduced
        reduced = super().reducer_override(obj)
        findings.has_bytecode |= reduced is not NotImplemented
        if isinstance(obj, FunctionType) and reduced is not NotImplemented and obj not in findings.functions:
            self._record_function(obj)
        return reduced

    def _is_routed_method(self, obj: object) -> bool:
        """Return whether the code has captured a method that a server may replace, and not the model itself."""
        if not isinstance(obj, MethodType) or id(obj.__self__) not in self._members:
            return False
        is_own_attribute = obj.__name__ in getattr(obj.__self__, "__dict__", ())  # its wrapper may hold this method
        return obj.__name__ in ROUTED_METHODS and not is_own_attribute

    def _record_function(self, function: FunctionType) -> None:
        findings = self._findings
        findings.functions.add(function)
        findings.names |= list_names(function)
        for name in list_imports(function):
            findings.packages.add(name)
            findings.user_modules |= {module.__name__: module for module in import_user_package(name)}


def _get_module_name(obj: object) -> str:
    owner = obj if isinstance(obj, type) or inspect.isroutine(obj) else type(obj)
    # Extension modules such as cv2 do not always name themselves in their functions.
    parent = getattr(owner, "__self__", None)
    return str(parent.__name__ if isinstance(parent, ModuleType) else getattr(owner, "__module__", None) or "builtins")


def _read_module_attributes(module: ModuleType, names: set[str]) -> dict[str, Any]:
    kept = names | _MODULE_ATTRIBUTES
    attributes = {name: value for name, value in vars(module).items() if name in kept}
    if attributes.get("__file__") and "__file__" not in names:
        attributes["__file__"] = shorten_filename(attributes["__file__"])
    if "__path__" in vars(module):
        attributes["__path__"] = []  # it makes a package importable without its folder
    return attributes


class _Counter(io.RawIOBase):
    """A file that only counts the bytes that are written to it."""

    size = 0

    def write(self, data: Any) -> int:
        count = memoryview(data).nbytes
        self.size += count
        return count


@contextmanager
def _pickling_user_modules_by_value() -> Iterator[None]:
    registered = cloudpickle.list_registry_pickle_by_value()
    modules = [
        module for name, module in list(sys.modules.items()) if name not in registered and is_user_module(module)
    ]
    modules = list({module.__name__: module for module in modules if module.__name__ in sys.modules}.values())
    for module in modules:
        cloudpickle.register_pickle_by_value(module)
    try:
        yield
    finally:
        for module in modules:
            cloudpickle.unregister_pickle_by_value(module)


def _explore(value: object, findings: _PickleFindings, members: Mapping[int, str]) -> None:
    """Add to the findings, with the fast pickler."""
    with _pickling_user_modules_by_value():
        _Pickler(_Counter(), findings, members).dump(value)


def _dump(value: object, findings: _PickleFindings, members: Mapping[int, str], *, has_code: bool) -> Pickled:
    """Pickle a value whose findings are complete, and add them to its captures."""
    captures = findings.captures
    for function in findings.functions:
        captures.add_function(function)
    file = io.BytesIO()
    with _pickling_user_modules_by_value():
        CanonicalPickler(file, _Pickler(_Counter(), findings, members), captures.add_object).dump(value)
    modules = select_installed(findings.packages) | ({CLOUDPICKLE} if has_code else set())
    captures.modules |= modules
    # The pin of cloudpickle ties a file to its Python. A project may load such a pickle of its own.
    is_tied_to_python = findings.has_bytecode or any(CLOUDPICKLE in name for name in findings.packages)
    pinned_modules = modules if is_tied_to_python else modules - {CLOUDPICKLE}
    header = ArchiveHeader(
        pins=pin_packages(pinned_modules, has_code=has_code),
        modules=tuple(sorted(modules)),
        sources=read_source_lines(findings.functions),
        settings=read_settings([name for name, module in list(sys.modules.items()) if module is not None]),
        had_gpu=has_gpu_library(),
        keras_backend=sys.modules["keras"].backend.backend() if _has_keras(modules) else None,
    )
    return Pickled(file.getvalue(), header)


def _has_keras(modules: Iterable[str]) -> bool:
    return any(module.partition(".")[0] == "keras" for module in modules)


def has_gpu_library() -> bool:
    """Return whether the user's code can have used a GPU through torch."""
    if "torch" not in sys.modules:
        return False
    from ensemblectl.saving.reading.cpu_calls import has_gpu  # it imports torch

    return has_gpu()


def pickle_objects(
    subject: str,
    objects: Mapping[str, Any],
    values: Sequence[Value],
    *,
    captures: Captures | None = None,
    members: Sequence[LiveModel] = (),
    modules: Collection[str] = (),
    needs_pandas: bool = False,
    keeps_models: bool = False,
) -> Pickled:
    """Pickle the objects of an archive.

    Args:
        subject: What they are, for messages.
        values: What they receive and return, whose types may need packages too.
        captures: Receives what the pickle holds and needs. Pass it for every pickle that is stored.
        members: The models, whose weights stay out unless they are kept.
        modules: The installed modules of a project that they call.
        needs_pandas: Whether they receive a DataFrame.
        keeps_models: Whether they call the `members`, as `predict` does.

    Raises:
        SaveError: Something cannot be pickled.
    """
    names_by_id = {id(model): name for name, model in _list_replaced_objects(members)}
    if keeps_models:
        objects = {**objects, MODELS_KEY: {model.name: model.original for model in members}}
        names_by_id |= {id(model.original): model.name for model in members}
    packages = {"numpy", *_list_value_packages(values), *(["pandas"] if needs_pandas else [])}
    findings = _PickleFindings(captures or Captures(), packages=packages, keeps_models=keeps_models)
    while True:
        known = len(findings.functions)
        content = {**objects, MODULES_KEY: dict(sorted(findings.user_modules.items()))}
        try:
            _explore(content, findings, names_by_id)
        except Exception as error:  # an object's own methods may raise anything
            cause = _describe_failure(objects, findings, names_by_id)
            remedy = "create it within the function, or capture only the values that are needed"
            raise SaveError(f"{subject}: {cause} cannot be pickled ({summarize_error(error)}); {remedy}") from error
        if len(findings.functions) == known:
            break
    findings.packages.update(modules)
    pickled = _dump(content, findings, names_by_id, has_code=True)
    if modules:
        return replace(pickled, header=_leave_imports_to_project(pickled.header))
    if not members or len(pickled.content) < LARGE_BYTES:
        return pickled
    return replace(pickled, large_objects=_select_large(_measure_captured(objects, findings, names_by_id)))


def _leave_imports_to_project(header: ArchiveHeader) -> ArchiveHeader:
    """A project may set variables that a library reads at its import, or hide a library with a module of its own."""
    preloaded = tuple(name for name in header.modules if name in FORK_SAFE_PACKAGES)
    return header.model_copy(update={"modules": preloaded, "keras_backend": None})


def _describe_failure(objects: Mapping[str, Any], findings: _PickleFindings, members: Mapping[int, str]) -> str:
    sizes = _measure_captured(objects, findings, {} if findings.keeps_models else members)
    culprits = [name for name, size in sizes if size is None]
    return f"`{culprits[-1]}`" if culprits else "an object that is referred to"


def _select_large(sizes: Iterable[tuple[str, int | None]]) -> dict[str, int]:
    large_objects = {}
    for name, size in sizes:
        if size is not None and size >= LARGE_BYTES:
            large_objects[name] = size
    return large_objects


def pickle_estimator(estimator: Any, captures: Captures | None = None) -> Pickled:
    """Pickle a scikit-learn estimator alone, with the user's own steps. For `captures`, see `pickle_objects`."""
    findings = _PickleFindings(captures or Captures())
    while True:
        known = len(findings.functions)
        _explore(estimator, findings, {})
        if findings.user_modules:
            raise ImportError(f"a step imports {next(iter(findings.user_modules))} when it runs")
        if len(findings.functions) == known:
            return _dump(estimator, findings, {}, has_code=bool(known))


def _list_value_packages(values: Sequence[Value]) -> Iterator[str]:
    for leaf in (leaf for value in values for leaf in value.leaves):
        if any("pyarrow" in column.dtype for column in leaf.columns):
            yield "pyarrow"
        if leaf.columns or leaf.form is Form.FRAME:
            yield "pandas"
        elif leaf.form is Form.TORCH:
            yield "torch"
        elif leaf.form is Form.SPARSE:
            yield "scipy"


def _measure_captured(
    objects: Mapping[str, Any], findings: _PickleFindings, members: Mapping[int, str]
) -> Iterator[tuple[str, int | None]]:
    """Yield the name of each object that a function has captured, and its pickled size, or None if that fails."""
    captured: dict[str, Any] = {}
    for function in findings.functions:
        with suppress(ValueError):  # a cell may be empty
            variables = inspect.getclosurevars(function)
            captured |= {**variables.globals, **variables.nonlocals}
        captured |= {name: function.__globals__[name] for name in list_names(function) if name in function.__globals__}
        parameters = inspect.signature(function).parameters.values()
        captured |= {each.name: each.default for each in parameters if each.default is not each.empty}
    for value in objects.values():
        for function in value if isinstance(value, list) else [value]:
            captured |= _list_bound_values(function)
    for module in list(filter(is_user_module, captured.values())):
        captured |= {
            f"{module.__name__}.{name}": value for name, value in vars(module).items() if name in findings.names
        }
    for name, value in captured.items():
        if isinstance(value, FunctionType | ModuleType | type):  # what these hold is listed by itself
            continue
        counter = _Counter()
        try:
            _Pickler(counter, _PickleFindings(findings.captures, names=set(findings.names)), members).dump(value)
        except Exception:  # an object's own methods may raise anything
            yield name, None
        else:
            yield name, counter.size


def _list_bound_values(function: Any) -> dict[str, Any]:
    """Return the values that a `partial`, a method or a callable object holds."""
    if isinstance(function, partial):
        return {**{f"argument {index}": value for index, value in enumerate(function.args)}, **function.keywords}
    owner = getattr(function, "__self__", function)
    if isinstance(owner, FunctionType | ModuleType):
        return {}
    return {f"self.{name}": value for name, value in getattr(owner, "__dict__", {}).items()}


def _list_replaced_objects(members: Sequence[LiveModel]) -> list[tuple[str, Any]]:
    """Return each object that stands for a member, with that member's name."""
    replaced = []
    for model in members:
        # A callable, or the owner of a method, may be the object whose method preprocesses.
        may_preprocess = model.kind is Kind.CALLABLE or model.method is not None
        if not may_preprocess:
            replaced.append((model.name, model.original))
        if model.kind is Kind.TORCH:
            from ensemble_runtime.models.devices.torch_placement import unwrap_module  # it imports torch

            replaced.append((model.name, unwrap_module(model.original)))
    return replaced


def _reduce_code(code: CodeType) -> tuple[Any, ...]:
    """Marshal code. Since Python 3.14, a constant may be a slice, which only later versions of marshal can hold."""
    with_slices = {index: value for index, value in enumerate(code.co_consts) if _has_slice(value)}
    if not with_slices:
        return marshal.loads, (marshal.dumps(relocate_code(code), _MARSHAL_VERSION),)
    others = tuple(None if index in with_slices else value for index, value in enumerate(code.co_consts))
    return restore_constants, (code.replace(co_consts=others), with_slices)


def _has_slice(constant: object) -> bool:
    if isinstance(constant, CodeType):
        return _has_slice(constant.co_consts)
    if isinstance(constant, tuple):
        return any(map(_has_slice, constant))
    return isinstance(constant, slice)


def _reduce_to_stand_in(model: Any, members: Mapping[int, str], names: set[str]) -> tuple[Any, ...]:
    """Reduce a model to the attributes among `names`. `members` has the name of each model by its `id`."""
    return MemberStandIn, (members[id(model)],), _read_light_attributes(model, names)


def _read_light_attributes(model: Any, names: set[str]) -> dict[str, Any]:
    attributes = {}
    for name in sorted(names):
        with suppress(Exception):  # most names are no attributes of this model, and a property may raise anything
            value = getattr(model, name)
            has_weights = hasattr(value, "parameters") and next(iter(value.parameters()), None) is not None
            is_foreign_method = isinstance(value, MethodType) and not is_user_module(inspect.getmodule(value))
            if not (name.startswith("__") or has_weights or is_foreign_method):
                attributes[name] = value
    if "parameters" in names and "device" in names:  # as in `next(model.parameters()).device`
        with suppress(AttributeError, TypeError):
            weights = [SimpleNamespace(device=weight.device, dtype=weight.dtype) for weight in model.parameters()]
            attributes["parameters"] = partial(iter, weights)
    return attributes
