"""Reads the members and the functions that the user has passed to `save`."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from ensemble_runtime.config.base import MAX_MEMBERS
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.backends.trees.model import METHODS
from ensemble_runtime.programs.functions.layout import Call, PredictLayout, Record
from ensemble_runtime.programs.functions.pickled.adapters import forward_record
from ensemble_runtime.programs.functions.tensors.calls import PREDICT_METHODS
from ensemblectl.saving.errors import SaveError

if TYPE_CHECKING:
    from ensemblectl.saving.reading.cpu_calls import CpuMode
    from ensemblectl.saving.reading.plain_results import VaryingKeys
    from ensemblectl.saving.reading.project import ImportedProject

_KERAS_LIBRARIES = ("tf_keras", "keras")
_BOOSTING_LIBRARIES = {"catboost", "lightgbm", "xgboost"}
_TABULAR_LIBRARIES = {*_BOOSTING_LIBRARIES, "sklearn"}
_MAX_NAME_LENGTH = 48


class Kind(Enum):
    """The kind of a model, which decides how it is stored."""

    TORCH = auto()
    KERAS = auto()
    TABULAR = auto()
    CALLABLE = auto()


@dataclass(frozen=True)
class Function:
    """A preprocessing function, or the part of the record that some members without one receive."""

    name: str
    function: Callable[[Any], Any] | None
    selection: tuple[str | int, ...] | None = None


@dataclass(frozen=True)
class LiveModel:
    """One member."""

    name: str
    """The user's name."""
    member: str
    """The name in the manifest."""
    kind: Kind
    original: Any
    model: Any
    """The object that is run and stored. For torch, it is a copy on the CPU in eval mode; see `own_models`."""
    function: int
    """The index of its preprocessing function."""
    mode: CpuMode | None = None
    """If its code may name a GPU or 16-bit floats: the mode in which `model` makes its calls."""
    preprocess: Callable[[Any], Any] | None = None
    """Its preprocessing function, if that runs in the member; see `observing.composed`."""
    method: str | None = None
    """If the user has passed a bound method of the estimator `original`, or calls Keras' `predict`: its name."""
    module_digest: str | None = None
    """If it only stands for a torch module of the program: what determines that module's profile."""

    @property
    def is_bare_estimator(self) -> bool:
        """Whether the member's arguments go straight to a tabular model."""
        return self.kind is Kind.TABULAR and self.preprocess is None

    @property
    def unwrapped(self) -> Any:
        """`model` without its mode."""
        return self.model if self.mode is None else self.model.__wrapped__

    @property
    def needed_mode(self) -> CpuMode | None:
        """Its mode, if that has changed a call so far."""
        return self.mode if self.mode is not None and self.mode.has_changed_calls else None

    @property
    def widens_halves(self) -> bool:
        """Whether it computes in FP32 where the user's code has 16-bit floats."""
        return self.mode is not None and self.mode.widens_halves

    @property
    def keras(self) -> Any:
        """The package of a Keras model."""
        return next(sys.modules[name] for name in _KERAS_LIBRARIES if name in _list_libraries(self.original))

    @property
    def is_network(self) -> bool:
        """Whether the model takes floating-point arguments in its own dtype."""
        return self.kind in (Kind.TORCH, Kind.KERAS)

    @property
    def is_booster(self) -> bool:
        """Whether the model is of a boosting library's own class, so that it runs none of the user's code."""
        return type(self.model).__module__.partition(".")[0] in _BOOSTING_LIBRARIES

    def choose_call(self, arguments: Any) -> Call:
        """Return how the model takes such a result of its preprocessing function."""
        if self.kind is Kind.KERAS:
            return Call(library="keras", float_dtype="float32")
        if self.kind is Kind.TORCH:
            has_doubles = any(str(parameter.dtype) == "torch.float64" for parameter in self.model.parameters())
            takes_keywords = _takes_keywords(self.model.forward, arguments)
            return Call(
                library="torch", takes_keywords=takes_keywords, float_dtype="float64" if has_doubles else "float32"
            )
        if _list_libraries(self.model) >= {"xgboost"} and type(self.model).__name__ == "Booster":
            return Call(library="xgboost-booster")
        method = self.method or _find_default_method(self.model)
        if self.kind is Kind.CALLABLE and callable(self.unwrapped):
            method = None
        function = self.unwrapped if method is None else getattr(self.unwrapped, method)
        return Call(library="python", method=method, takes_keywords=_takes_keywords(function, arguments))


@dataclass(frozen=True)
class Definition:
    """The ensemble as the user has defined it."""

    models: Sequence[LiveModel]
    functions: Sequence[Function]
    combine: Callable[..., Any] | None
    """The function that returns the results. With `has_postprocess`, it gets the rule's output."""
    is_batched: bool
    functions_mode: CpuMode | None = None
    has_postprocess: bool = False
    takes_single_rows: bool = False
    """Whether functions that are written for batches get DataFrames of one row. `is_batched` is then False."""
    keeps_types: bool = False
    """See `Call.keeps_types`."""
    earlier_widths: Mapping[str, int] = field(default_factory=dict)
    """Those of the inputs with spare columns in the folder that is saved over."""
    omitted_keys: tuple[str | int, ...] = ()
    """See `Record.omitted`."""
    predict: PredictLayout | None = None
    """Set if `combine` calls the models itself. Each of the `functions` then only names the arguments of some."""
    modules: Sequence[LiveModel] = ()
    """The torch models of `predict` that may run as they are on a GPU, whether or not they are among `models`."""
    project: ImportedProject | None = None
    """Set if `combine` calls the function of a project."""
    varying: VaryingKeys = ()
    """The parts of the result of `predict` that are not compared."""
    allows_engines: bool = True
    """False after `--member none` or `members={}`. Without `members`, a `predict` still has its estimators' engines."""

    @property
    def takes_frames(self) -> bool:
        """Whether the functions take a DataFrame, and not a record."""
        return self.is_batched or self.takes_single_rows

    @property
    def has_rule(self) -> bool:
        """Whether a built-in rule combines the members."""
        return self.combine is None or self.has_postprocess

    @property
    def last_function(self) -> str:
        """The argument of `save` that `combine` came from."""
        if self.predict is not None:
            return "predict"
        return "postprocess" if self.has_postprocess else "combine"

    @property
    def subject(self) -> str:
        """The whole ensemble, in messages."""
        return "the ensemble" if self.predict is None else "function 'predict'"

    @property
    def is_app(self) -> bool:
        """Whether `combine` posts each record to a web app."""
        return self.project is not None and self.project.app is not None

    @property
    def has_user_code(self) -> bool:
        """Whether the user has passed any function."""
        return self.combine is not None or any(function.function for function in self.functions)

    def list_models(self, function: int) -> list[LiveModel]:
        """Return the members that receive the result of a function."""
        return [model for model in self.models if model.function == function]


def read_definition(members: Mapping[str, Any], combine: Any, record: Record, *, is_batched: bool) -> Definition:
    """Identify each model, and the functions that several members share.

    Raises:
        SaveError: An argument has the wrong type.
    """
    if not isinstance(members, Mapping) or not 1 <= len(members) <= MAX_MEMBERS:
        raise SaveError(f'members: expected a mapping of 1 to {MAX_MEMBERS} names, such as {{"a": (model, function)}}')
    if combine is not None and not callable(combine):
        raise SaveError(f"combine: got a {type(combine).__name__}, expected a function; a built-in rule goes in `rule`")
    functions: list[Function] = []
    models: list[LiveModel] = []
    for name, entry in members.items():
        original, preprocess = _split_entry(name, entry)
        original, method = _split_bound_method(name, original)
        kind = find_kind(name, original)
        selection = None if preprocess is not None else _select_keys(name, original, record)
        known = [(function.function, function.selection) for function in functions]
        if (preprocess, selection) not in known:  # unlike `is`, this finds a bound method that was looked up twice
            own_name = "record" if preprocess is None else getattr(preprocess, "__name__", type(preprocess).__name__)
            label = re.sub(r"[^A-Za-z0-9_]", "", own_name)[:_MAX_NAME_LENGTH] or "function"
            functions.append(Function(make_unique(label, [each.name for each in functions]), preprocess, selection))
            known.append((preprocess, selection))
        member = make_unique(to_object_name(str(name), "member"), [model.member for model in models])
        index = known.index((preprocess, selection))
        models.append(LiveModel(name, member, kind, original, _prepare(name, original, kind), index, method=method))
    definition = _move_to_cpu(Definition(models, functions, combine, is_batched, omitted_keys=record.omitted))
    return definition if definition.has_user_code else replace(definition, is_batched=True)


def read_models(models: Mapping[str, Any]) -> Sequence[LiveModel]:
    """Like `read_definition`, for models whose arguments come from `predict`."""
    entries = {name: (model, forward_record) for name, model in models.items()}
    return read_definition(entries, None, Record(names=(), columns=(), leaves=()), is_batched=False).models


def _move_to_cpu(definition: Definition) -> Definition:
    """Have all torch code compute on the CPU, and the members in FP32, because any replica can reproduce that."""
    if "torch" not in sys.modules:
        return definition
    from ensemblectl.saving.reading.cpu_calls import CallsInMode, CpuMode, has_gpu
    from ensemblectl.saving.reading.torch_modules import has_halves

    def move_model(model: LiveModel) -> LiveModel:
        is_half_module = model.kind is Kind.TORCH and has_halves(model.original)
        if model.kind is Kind.TABULAR or not (has_gpu() or is_half_module):
            return model
        mode = CpuMode(widens_halves=is_half_module or model.kind is Kind.CALLABLE)
        mode.record_weights(model.original.parameters() if model.kind is Kind.TORCH else ())
        return replace(model, model=CallsInMode(model.model, mode), mode=mode)

    def move_function(function: Any) -> Any:
        if function is None or not has_gpu():
            return function
        return CallsInMode(function, functions_mode)

    functions_mode = CpuMode(widens_halves=False)
    return replace(
        definition,
        models=list(map(move_model, definition.models)),
        functions=[replace(each, function=move_function(each.function)) for each in definition.functions],
        combine=move_function(definition.combine),
        functions_mode=functions_mode,
    )


def to_object_name(text: str, default: str) -> str:
    """Return a text as a name that Kubernetes accepts."""
    name = re.sub(r"[^a-z0-9]+", "-", text.lower())[:_MAX_NAME_LENGTH].strip("-")
    return name or default


def make_unique(name: str, taken: Collection[str]) -> str:
    """Return the name, with a number if it is taken."""
    unique = name
    number = 1
    while unique in taken:
        number += 1
        unique = f"{name}-{number}"
    return unique


def _split_entry(name: object, entry: Any) -> tuple[Any, Callable[[Any], Any] | None]:
    if not isinstance(name, str):
        raise SaveError(f"members: got the name {name!r}, expected a string")
    if not isinstance(entry, tuple | list):
        return entry, None
    if len(entry) != 2 or not (entry[1] is None or callable(entry[1])):
        raise SaveError(f"members['{name}']: expected a model, or (model, function); name each fold as a member")
    return entry[0], entry[1]


def _find_default_method(model: Any) -> str | None:
    return next((name for name in PREDICT_METHODS if hasattr(model, name)), None)


def _split_bound_method(name: str, model: Any) -> tuple[Any, str | None]:
    """Return the estimator and the name of a method that a tabular format can serve, or else the model and None."""
    if not inspect.ismethod(model) or not hasattr(model.__self__, "get_params"):
        return model, None
    estimator, method = model.__self__, model.__name__
    library = type(estimator).__module__.partition(".")[0]
    if library in _BOOSTING_LIBRARIES:
        is_served = method == _find_default_method(estimator)
    else:
        is_served = library == "sklearn" and method in METHODS and hasattr(estimator, "predict")
    is_tabular = is_served and getattr(estimator, method) == model and find_kind(name, estimator) is Kind.TABULAR
    return (estimator, method) if is_tabular else (model, None)


def _list_libraries(model: Any) -> set[str]:
    return {base.__module__.partition(".")[0] for base in type(model).__mro__}


def _holds_torch_objects(estimator: Any) -> bool:
    attributes = getattr(estimator, "__dict__", {})
    return any("torch" in _list_libraries(value) for value in attributes.values())


def is_proxy(model: Any) -> bool:
    """Return whether a model claims to have every attribute, as LightGBM's CVBooster does."""
    return hasattr(model, "no_such_attribute")


def find_kind(name: str, model: Any) -> Kind:
    """Return the kind of a model, or raise `SaveError` if it is none."""
    libraries = _list_libraries(model)
    if libraries.intersection(_KERAS_LIBRARIES):  # on its torch backend, a Keras model is a torch module too
        return Kind.KERAS
    if "torch" in libraries and hasattr(model, "parameters"):
        return Kind.TORCH
    if libraries & _TABULAR_LIBRARIES and hasattr(model, "predict"):
        # An estimator around a network, as in TabNet or skorch, has no engine, and may name the notebook's GPU.
        return Kind.CALLABLE if _holds_torch_objects(model) or is_proxy(model) else Kind.TABULAR
    if not callable(model) and not hasattr(model, "predict"):
        raise SaveError(f"members['{name}']: got a {type(model).__name__}, expected a loaded model or a callable")
    return Kind.CALLABLE


def _prepare(name: str, model: Any, kind: Kind) -> Any:
    if kind is not Kind.TORCH:
        return model
    from ensemblectl.saving.reading.torch_modules import copy_for_inference

    try:
        return copy_for_inference(model)
    except Exception as error:  # an attribute's own methods may raise anything
        remedy = "delete the attribute that it does not need for inference"
        raise SaveError(f"member '{name}' cannot be copied ({summarize_error(error)}); {remedy}") from error


def _select_keys(name: str, model: Any, record: Record) -> tuple[str | int, ...]:
    """Return what a member without a function receives: the columns that it was trained on, or else all."""
    columns = [column.name for column in record.columns]
    features = _list_feature_names(model)
    if features and set(features) <= set(columns):
        return tuple(features)
    is_mixed = bool(record.leaves) and bool(record.columns)
    if is_mixed or any(not leaf.dtype for leaf in record.leaves):
        raise SaveError(
            f"members['{name}']: a record has files, or mixes tensors and columns; pass (model, function), with a "
            "function that makes the model's input"
        )
    return record.names


def _list_feature_names(model: Any) -> list[str]:
    for attribute in ("feature_names_in_", "feature_names_", "feature_names", "feature_name"):
        names = getattr(model, attribute, None)
        if names is not None and not is_proxy(model):
            return list(map(str, names() if callable(names) else names))
    return []


def _takes_keywords(function: Callable[..., Any], arguments: Any) -> bool:
    if not isinstance(arguments, Mapping):
        return False
    try:
        inspect.signature(function).bind(**arguments)
    except TypeError:
        return False
    except ValueError:  # TorchScript has no signature
        return True
    return True
