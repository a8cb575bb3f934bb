"""Chooses the calls of `predict` that become members. Any other call runs on the model's own method."""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from ensemble_runtime.config.base import MAX_MEMBERS
from ensemble_runtime.programs.functions.layout import PlannedCall
from ensemble_runtime.programs.functions.predict.arguments import bind_arguments
from ensemble_runtime.programs.functions.predict.methods import CALL
from ensemble_runtime.programs.functions.predict.native_inputs import is_xgboost_booster
from ensemble_runtime.programs.functions.predict.whole import stand_for_workers
from ensemble_runtime.programs.functions.structures import find_form, flatten_arguments
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.predict.modules import PlannedModule, assign_member
from ensemblectl.saving.observing.tracing import TracedCall
from ensemblectl.saving.reading.definition import Definition, Kind, LiveModel, make_unique, read_models, to_object_name
from ensemblectl.saving.running.equality import is_same_output, is_same_value
from ensemblectl.saving.running.plain import Flat, PlainEnsemble

_MIN_SHARE = 0.25
"""Of a method's calls. Rarer options or forms of arguments probably come from the record."""
_COMPARED_CALLS = 3
_FAST_SECONDS = 1.0
"""See `PlannedCall.is_fast`."""
_NO_CALLS = "no calls"
"""The form of a placeholder's arguments, which no call has."""
_FORWARD_METHODS = (CALL, "forward")
# fmt: off
_COMMON_OPTIONS = {
    "batch_size", "iteration_range", "n_jobs", "ntree_end", "num_iteration", "num_threads", "thread_count", "training",
    "validate_features", "verbose",
}
"""Each changes all outputs or none, so a few calls show whether the model's own format reproduces it."""
# fmt: on

Exchange = tuple[Flat, Flat]
"""The arguments of a member and its output."""


@dataclass(frozen=True)
class CallPattern:
    """Recognizes the calls of one member."""

    call: PlannedCall
    form: Hashable = None
    """The `_describe_form` of their arguments, or None for any."""

    def select(self, calls: Sequence[TracedCall]) -> list[Exchange]:
        """Return the matching ones among some calls."""
        exchanges = []
        for traced in calls:
            if (traced.model, traced.method) != (self.call.model, self.call.method):
                continue
            with suppress(TypeError):
                arguments = Flat(*flatten_arguments(bind_arguments(self.call, *traced.arguments.copy_value())))
                if not arguments.is_empty and self.form in (None, _describe_form(arguments)):
                    exchanges.append((arguments, traced.output))
        return exchanges


@dataclass(frozen=True)
class PlannedMember:
    """A member, and its calls for the sample."""

    pattern: CallPattern
    model: LiveModel
    exchanges: Sequence[Sequence[Exchange]]
    """For each record."""

    @property
    def example(self) -> Exchange:
        """Its first call."""
        return next(filter(None, self.exchanges))[0]


def plan_members(models: Mapping[str, LiveModel], traces: Sequence[Sequence[TracedCall]]) -> list[PlannedMember]:
    """Return the members, given the calls of each record. A model with several methods may become several."""
    calls = [call for trace in traces for call in trace]
    members: list[PlannedMember] = []
    for model in models.values():
        for pattern in _list_patterns(model, calls):
            served = _choose_model(model, pattern.call, pattern.select(calls)[:_COMPARED_CALLS])
            if served is not None and len(members) < MAX_MEMBERS:
                members.append(_add_member(members, pattern, served, [pattern.select(trace) for trace in traces]))
    return members


def plan_placeholder(name: str, records: int) -> PlannedMember:
    """Return the member of a function that has no other; see `stand_for_workers`."""
    (model,) = read_models({name: stand_for_workers})
    row = Flat(*flatten_arguments(np.zeros((1, 1), np.float32)))
    pattern = CallPattern(PlannedCall(model=name, method=CALL))
    return PlannedMember(pattern, model, [[(row, row)]] * records)


def add_module_members(
    members: Sequence[PlannedMember], modules: Mapping[str, PlannedModule], records: int
) -> tuple[list[PlannedMember], dict[str, PlannedModule]]:
    """Return the members with a placeholder for each module that has none, and the modules with their members."""
    members = list(members)
    assigned = {}
    for name, module in modules.items():
        own = [member for member in members if member.pattern.call.model == name]
        if not own and len(members) < MAX_MEMBERS:
            placeholder = plan_placeholder(name, records)
            model = replace(placeholder.model, module_digest=module.digest)
            pattern = replace(placeholder.pattern, form=_NO_CALLS)
            members.append(_add_member(members, pattern, model, placeholder.exchanges))
            assigned[name] = assign_member(module, members[-1].model.member, is_exported=False)
        elif len(own) == 1 and own[0].pattern.call.method in _FORWARD_METHODS:
            assigned[name] = assign_member(module, own[0].model.member, is_exported=True)
    return members, assigned


def _list_patterns(model: LiveModel, calls: Sequence[TracedCall]) -> Iterator[CallPattern]:
    by_method: dict[str, list[TracedCall]] = {}
    for call in calls:
        if call.model == model.name:
            by_method.setdefault(call.method, []).append(call)
    for method, own_calls in by_method.items():
        options = _find_commonest([_read_options(model, call) for call in own_calls]) or ()
        parameters = _list_parameters(model, method)
        is_fast = min(call.seconds for call in own_calls) < _FAST_SECONDS
        planned = PlannedCall(
            model=model.name, method=method, options=dict(options), parameters=parameters, is_fast=is_fast
        )
        forms = [_describe_form(arguments) for arguments, _ in CallPattern(planned).select(own_calls)]
        if forms:
            yield CallPattern(planned, _find_commonest(forms))


def _find_commonest(values: Sequence[Any]) -> Any:
    ((value, count),) = Counter(values).most_common(1)
    return value if count >= _MIN_SHARE * len(values) else None


def _read_options(model: LiveModel, call: TracedCall) -> tuple[tuple[str | int, Any], ...]:
    """Return the constant keywords of a call. Those of a torch module stay among the arguments of its export."""
    _, keywords = call.arguments.structure.children
    if model.kind not in (Kind.TABULAR, Kind.KERAS):
        return ()
    options: list[tuple[str | int, Any]] = []
    for name, child in zip(keywords.keys, keywords.children, strict=True):
        if child.kind == "constant":
            options.append((name, child.value))
        elif child.kind == "tuple" and all(type(item.value) is int for item in child.children):
            options.append((name, tuple(item.value for item in child.children)))
    return tuple(options)


def _list_parameters(model: LiveModel, method: str) -> tuple[str, ...]:
    function = model.unwrapped
    if method != CALL:
        function = getattr(function, method)
    elif model.kind is Kind.TORCH:
        function = function.forward
    names = []
    with suppress(TypeError, ValueError):  # compiled code has no signature
        for parameter in inspect.signature(function).parameters.values():
            if parameter.kind is not parameter.POSITIONAL_OR_KEYWORD:
                break
            names.append(parameter.name)
    return tuple(names)


def _describe_form(arguments: Flat) -> Hashable:
    """Return what the arguments of one member have in common. Those without rows are serialized, and may be any."""
    if not arguments.has_rows:
        return None
    leaves = [(find_form(leaf), np.ndim(leaf), tuple(getattr(leaf, "columns", ()))) for leaf in arguments.leaves]
    return arguments.structure, tuple(leaves)


def _choose_model(model: LiveModel, call: PlannedCall, exchanges: Sequence[Exchange]) -> LiveModel | None:
    """Return the model itself, which has engines, if its usual call is this one. Otherwise return its method."""
    if model.kind is Kind.KERAS and call.method == "predict":
        model = replace(model, method=call.method)
    if _is_usual_call(model, call, exchanges[0][0]):
        served = _select_rounds(model, call)
        if _reproduces(served, exchanges):
            return served
    method = getattr(model.original, call.method)
    (bound,) = read_models({model.name: partial(method, **call.options) if call.options else method})
    if bound.mode is not None and model.mode is not None and model.mode.gpu_precision is not None:
        bound.mode.keep_precision(model.mode.gpu_precision)
    return bound if _reproduces(bound, exchanges) else None


def _select_rounds(model: LiveModel, call: PlannedCall) -> LiveModel:
    """Return a model with only the boosting rounds that a call names. XGBoost reads an end of 0 as the last one."""
    rounds = call.options.get("iteration_range")
    if not is_xgboost_booster(model.model) or not isinstance(rounds, tuple) or not any(rounds):
        return model
    try:
        return replace(model, model=model.model[rounds[0] : rounds[1] or None])
    except (IndexError, ValueError):  # a linear booster has no rounds to select
        return model


def _is_usual_call(model: LiveModel, call: PlannedCall, arguments: Flat) -> bool:
    if not call.options.keys() <= _COMMON_OPTIONS:
        return False
    if model.kind is Kind.KERAS:
        return call.method in (CALL, "predict")
    if model.kind is Kind.TORCH:
        return call.method in _FORWARD_METHODS or getattr(model.unwrapped, call.method) == model.unwrapped.forward
    if is_xgboost_booster(model.model):
        return call.method in ("predict", "inplace_predict")
    return call.method == (model.choose_call(arguments.copy_value()).method or CALL)


def _reproduces(model: LiveModel, exchanges: Sequence[Exchange]) -> bool:
    plain = PlainEnsemble(Definition([model], (), None, is_batched=False, keeps_types=True))
    plain.has_free_outputs = True
    try:
        return all(is_same_output(output, plain.predict(model, arguments)) for arguments, output in exchanges)
    except SaveError:
        return False


def _add_member(
    earlier: Sequence[PlannedMember], pattern: CallPattern, model: LiveModel, exchanges: Sequence[Sequence[Exchange]]
) -> PlannedMember:
    """Return a member with names of its own. It shares the inputs of an earlier one that has had the same arguments."""
    names = [other.model.name for other in earlier]
    name = make_unique(f"{model.name}.{pattern.call.method}" if model.name in names else model.name, names)
    member = make_unique(to_object_name(name, "member"), [other.model.member for other in earlier])
    function = len({other.model.function for other in earlier})
    for other in earlier:
        if all(map(_have_same_arguments, exchanges, other.exchanges)):
            function = other.model.function
            break
    pattern = replace(pattern, call=pattern.call.model_copy(update={"function": function}))
    return PlannedMember(pattern, replace(model, name=name, member=member, function=function), exchanges)


def _have_same_arguments(exchanges: Sequence[Exchange], others: Sequence[Exchange]) -> bool:
    if len(exchanges) != len(others):
        return False
    for (arguments, _), (other, _) in zip(exchanges, others, strict=True):
        if _list_types(arguments) != _list_types(other) or not is_same_value(arguments, other):
            return False
    return True


def _list_types(arguments: Flat) -> list[Any]:
    types = []
    for leaf in arguments.leaves:
        dtypes = list(leaf.dtypes) if hasattr(leaf, "columns") else [getattr(leaf, "dtype", None)]
        types.append((find_form(leaf), list(map(repr, dtypes))))
    return types
