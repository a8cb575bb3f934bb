"""Keeps the planner's released module paths and names working.

Nothing in this project uses them. Targets are strings that are resolved on first use, so the planner does not import
the packages above it, and `Plan` can be imported without NumPy.
"""

from __future__ import annotations

import inspect
import pkgutil
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial, wraps
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, TypeVar

_PLANNER = "ensemble_operator.planner"
_Class = TypeVar("_Class", bound=type)

Target = str | tuple[str, dict[str, str]]
"""`module:name` below `ensemble_operator`. A function may add its renamed parameters, as released name -> new name."""

# Released module -> released name -> target. A name of the form `Class.attribute` is a renamed method or property.
ALIASES: dict[str, dict[str, Target]] = {
    "baseline": {
        "baseline": "planner.search.baseline:baseline",
    },
    "campaign": {
        "GOOD_ENOUGH": "planner.search.multi_start:GOOD_ENOUGH",
        "LARGE": "planner.search.multi_start:LARGE",
        "Progress": "planner.search.multi_start:Progress",
        "begin": "planner.search.multi_start:begin",
        "campaign": "planner.search.multi_start:campaign",
        "initialize_search": "planner.search.multi_start:initialize_search",
        "settle_if_no_worse": "planner.search.multi_start:settle_if_no_worse",
        "settled": "planner.search.multi_start:settled",
    },
    "exact": {
        "Exact": "planner.search.bound:Exact",
        "Relaxed": "planner.search.bound:Relaxed",
        "exact": "planner.search.bound:exact",
        "fewest": "planner.search.bound:fewest",
        "max_time_capacity": "planner.search.bound:max_time_capacity",
        "most_room": "planner.search.bound:most_room",
        "relaxed": "planner.search.bound:relaxed",
    },
    "fold_parts": {
        "Columns": "planner.variants.fusion_groups:Columns",
        "as_one": "planner.variants.fusion_groups:as_one",
        "columns_of": "planner.variants.fusion_groups:columns_of",
        "members_named": "planner.variants.fusion_groups:members_named",
        "slows_single_rows": "planner.variants.fusion_groups:slows_single_rows",
        "to_try": "planner.variants.fusion_groups:to_try",
    },
    "folds": {
        "Solve": "planner.variants.fusion:Solve",
        "compete": "planner.variants.fusion:compete",
        "evaluate_cells": "planner.variants.fusion:evaluate_cells",
        "judged": "planner.variants.fusion:judged",
        "solve_with_folds": "planner.variants.fusion:solve_with_folds",
        "solved": "planner.variants.fusion:solved",
        "with_folds": "planner.variants.fusion:with_folds",
        "with_one_column_each": "planner.variants.fusion:with_one_column_each",
    },
    "given": {
        "given_plan": "planner.evaluate:given_plan",
    },
    "instance": {
        "Floats": "planner.model.instance:Floats",
        "Instance": "planner.model.instance:Instance",
        "Ints": "planner.model.instance:Ints",
        "Matrix": "planner.model.instance:Matrix",
        "build": "planner.model.instance:build",
        "mib": "planner.model.instance:mib",
    },
    "knapsack": {
        "best_options": "planner.search.knapsack:best_options",
        "refit": "planner.search.knapsack:refit",
    },
    "latency": {
        "quantile": "planner.latency.queueing:quantile",
    },
    "mend": {
        "mend": "planner.search.price_guided:mend",
    },
    "nodes": {
        "restrict": "planner.search.nodes:restrict",
        "widen": "planner.search.nodes:widen",
        "worthwhile": "planner.search.nodes:worthwhile",
    },
    "open_stages": {
        "OpenStages": "planner.model.problem:OpenStages",
    },
    "pack": {
        "EXACT_PACK_NODES": "planner.search.worst_fit:EXACT_PACK_NODES",
        "exact_fit": "planner.search.worst_fit:exact_fit",
        "pack": "planner.search.worst_fit:pack",
        "place_unserved_members": "planner.search.worst_fit:place_unserved_members",
        "serve_the_rest": "planner.search.worst_fit:serve_the_rest",
        "worst_fit": "planner.search.worst_fit:worst_fit",
    },
    "page_parts": {
        "ACCENT": "reports.html:ACCENT",
        "MUTED": "reports.html:MUTED",
        "PRIMARY": "reports.html:PRIMARY",
        "SECONDARY": "reports.html:SECONDARY",
        "TYPE_CHECKING": "reports.html:TYPE_CHECKING",
        "bar": "reports.html:bar",
        "chart": "reports.html:chart",
        "drawing": "reports.html:drawing",
        "figures": "reports.html:figures",
        "html_page": "reports.html:html_page",
        "natural": "reports.html:natural",
        "round_figure": "reports.html:round_figure",
        "svg": "reports.html:svg",
        "table": "reports.html:table",
    },
    "pairs": {
        "Solve": "planner.variants.partitioning:Solve",
        "compete": "planner.variants.partitioning:compete",
        "is_pair": "planner.variants.partitioning:is_pair",
        "pair_of": "planner.variants.partitioning:pair_of",
        "pair_type": "planner.variants.partitioning:pair_type",
        "pair_types": "planner.variants.partitioning:pair_types",
        "possible_pair_types": "planner.variants.partitioning:possible_pair_types",
        "with_pairs": "planner.variants.partitioning:with_pairs",
    },
    "pipeline": {
        "Cell": "planner.latency.pipeline:Cell",
        "Pipeline": "planner.latency.pipeline:Pipeline",
        "pipeline": "planner.latency.pipeline:pipeline",
    },
    "place": {
        "settle": "planner.search.postprocess:settle",
    },
    "plan": {
        "Plan": "planner.model.plan:Plan",
        "worth": "planner.model.plan:worth",
    },
    "problem": {
        "Fold": "planner.model.problem:Fold",
        "MAX_DEVICES": "planner.model.problem:MAX_DEVICES",
        "MAX_MEMBERS": "planner.model.problem:MAX_MEMBERS",
        "PlanMember": "planner.model.problem:PlanMember",
        "Problem": "planner.model.problem:Problem",
    },
    "render": {
        "ACCENT": "reports.plan:ACCENT",
        "PRIMARY": "reports.plan:PRIMARY",
        "TYPE_CHECKING": "reports.plan:TYPE_CHECKING",
        "describe_gap": "reports.plan:describe_gap",
        "heat": "reports.plan:heat",
        "html": "reports.plan:html",
        "rows": "reports.plan:rows",
        "terminal": "reports.plan:terminal",
    },
    "saving": {
        "Saving": "planner.sensitivity:Saving",
        "saving": "planner.sensitivity:saving",
    },
    "scale": {
        "rounded": "planner.search.rounding:rounded",
    },
    "scaling": {
        "LoadHistory": "controller.policy.autoscaling:LoadHistory",
        "LoadSample": "controller.policy.autoscaling:LoadSample",
        "MAX_REPLICAS": "controller.policy.autoscaling:MAX_REPLICAS",
        "POLL_SECONDS": "controller.policy.autoscaling:POLL_SECONDS",
        "Scale": "api.autoscaling:Scale",
        "ScalingOptions": "controller.policy.autoscaling:ScalingOptions",
        "choose_scale": "controller.policy.autoscaling:choose_scale",
        "estimate_gpus": "controller.policy.autoscaling:estimate_gpus",
        "limit_replicas": "controller.policy.autoscaling:limit_replicas",
        "list_replica_sizes": "controller.policy.autoscaling:list_replica_sizes",
        "needs_larger_sizes": "controller.policy.autoscaling:needs_larger_sizes",
        "observe": "controller.policy.autoscaling:observe",
    },
    "score": {
        "CELL_WORTH": "planner.model.score:CELL_WORTH",
        "MOST_TO_PRUNE": "planner.model.score:MOST_TO_PRUNE",
        "Scored": "planner.model.score:Scored",
        "costs": "planner.model.score:costs",
        "moves": "planner.model.score:moves",
        "prune": "planner.model.score:prune",
        "score": "planner.model.score:score",
    },
    "search": {
        "Budget": "planner.search.local:Budget",
        "Move": "planner.search.local:Move",
        "bounded_greedy": "planner.search.local:bounded_greedy",
        "local_search": "planner.search.local:local_search",
        "one_cell_changes": "planner.search.local:one_cell_changes",
        "promise": "planner.search.local:promise",
        "score_bound": "planner.search.local:score_bound",
        "shake": "planner.search.local:shake",
    },
    "sharing": {
        "GROWTH": "controller.policy.gpu_sharing:GROWTH",
        "Load": "controller.policy.gpu_sharing:Load",
        "MAX_GPU_TIME": "controller.policy.gpu_sharing:MAX_GPU_TIME",
        "MAX_SHARES": "controller.policy.gpu_sharing:MAX_SHARES",
        "SharedGpu": "controller.policy.gpu_sharing:SharedGpu",
        "rank_gpus": "controller.policy.gpu_sharing:rank_gpus",
    },
    "simulate": {
        "Played": "planner.latency.simulation:Played",
        "poisson": "planner.latency.simulation:poisson",
        "saturated": "planner.latency.simulation:saturated",
    },
    "staging": {
        "Loads": "planner.variants.cascades:Loads",
        "best_for": "planner.variants.cascades:best_for",
        "in_stages": "planner.variants.cascades:in_stages",
        "with_loads": "planner.variants.cascades:with_loads",
    },
    "throughput": {
        "Steady": "planner.model.throughput:Steady",
        "lost": "planner.model.throughput:lost",
        "room": "planner.model.throughput:room",
        "solve": "planner.model.throughput:solve",
        "steady": "planner.model.throughput:steady",
        "time_capacity": "planner.model.throughput:time_capacity",
    },
    "way_in": {
        "GATEWAY_BYTES": "planner.model.gateways:GATEWAY_BYTES",
        "GATEWAY_REQUESTS": "planner.model.gateways:GATEWAY_REQUESTS",
        "MAX_GATEWAYS": "planner.model.gateways:MAX_GATEWAYS",
        "MOST_GATEWAYS": "planner.model.gateways:MOST_GATEWAYS",
        "carried": "planner.model.gateways:carried",
        "gateways_needed": "planner.model.gateways:gateways_needed",
    },
}


@cache
def resolve_alias(module: str, name: str) -> Any:
    """Return the object that a released name stands for, given the full name of its released module.

    Raises:
        AttributeError: The module had no such name.
    """
    target = ALIASES[module.removeprefix(f"{_PLANNER}.")].get(name)
    if target is None:
        raise AttributeError(f"module '{module}' has no attribute '{name}'")
    if isinstance(target, str):
        return _import_target(target)
    path, parameters = target
    return _accept_released_parameters(_import_target(path), parameters)


def forward_released_names(module: str) -> None:
    """Add the released names to a module whose path is still in use."""
    vars(sys.modules[module])["__getattr__"] = partial(resolve_alias, module)


def keep_released_attributes(module: str) -> Callable[[_Class], _Class]:
    """Return a class decorator that adds the attributes which the class had in the released `module`."""

    def decorate(cls: _Class) -> _Class:
        for name in ALIASES[module]:
            owner, _, attribute = name.rpartition(".")
            if owner == cls.__name__:
                setattr(cls, attribute, _AttributeAlias(f"{_PLANNER}.{module}", name))
        return cls

    return decorate


class _AttributeAlias:
    """A descriptor that delegates to a method or property of another name."""

    def __init__(self, module: str, name: str) -> None:
        self._resolve = partial(resolve_alias, module, name)

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self._resolve().__get__(instance, owner)


class AliasImporter(MetaPathFinder, Loader):
    """Creates the released modules that no longer have a file. It belongs at the end of `sys.meta_path`."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        package, _, module = fullname.rpartition(".")
        is_released = package == _PLANNER and module in ALIASES
        return ModuleSpec(fullname, self) if is_released else None

    def exec_module(self, module: ModuleType) -> None:
        released = ALIASES[module.__name__.removeprefix(f"{_PLANNER}.")]
        names = [name for name in released if "." not in name]
        vars(module).update({name: resolve_alias(module.__name__, name) for name in names})


def _import_target(path: str) -> Any:
    return pkgutil.resolve_name(f"ensemble_operator.{path}")


def _accept_released_parameters(function: Callable[..., Any], new_names: Mapping[str, str]) -> Callable[..., Any]:
    """Wrap a function so that it has its released signature."""
    old_names = {new: old for old, new in new_names.items()}
    signature = inspect.signature(function)
    parameters = [parameter.replace(name=old_names.get(name, name)) for name, parameter in signature.parameters.items()]

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **{new_names.get(name, name): value for name, value in kwargs.items()})

    vars(call)["__signature__"] = signature.replace(parameters=parameters)
    return call
