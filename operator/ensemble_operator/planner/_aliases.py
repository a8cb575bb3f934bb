"""Keeps the planner's released module paths and names working.

Nothing in this project uses them. Targets are strings that are resolved on first use, so the planner does not import
the packages above it, and `Plan` can be imported without NumPy.
"""

from __future__ import annotations

import inspect
import pkgutil
import sys
from collections.abc import Callable, Mapping
from functools import cache, partial, wraps
from typing import Any, TypeVar

from ensemble_runtime.util.module_aliases import AliasImporter

_PLANNER = "ensemble_operator.planner"
_Class = TypeVar("_Class", bound=type)

Target = str | tuple[str, dict[str, str]]
"""`module:name` below `ensemble_operator`. A function may add its renamed parameters, as released name -> new name."""

# Released module -> released name -> target. A name of the form `Class.attribute` is a renamed method or property.
ALIASES: dict[str, dict[str, Target]] = {
    "baseline": {
        "baseline": "planner.search.baseline:optimize_batch_sizes",
    },
    "campaign": {
        "GOOD_ENOUGH": "planner.search.multi_start:TARGET_GAP",
        "LARGE": "planner.search.multi_start:MAX_NEIGHBORHOOD_DEVICES",
        "Progress": "planner.search.budget:Progress",
        "begin": ("planner.search.multi_start:initialize_search", {"whole": "instance"}),
        "campaign": "planner.search.multi_start:multi_start_search",
        "initialize_search": ("planner.search.multi_start:initialize_search", {"whole": "instance"}),
        "settle_if_no_worse": ("planner.search.postprocess:permute_if_no_worse", {"found": "scored"}),
        "settled": ("planner.search.postprocess:permute_if_no_worse", {"found": "scored"}),
    },
    "exact": {
        "Exact": "planner.search.bound:IntegerSolution",
        "Relaxed": "planner.search.bound:Relaxation",
        "exact": "planner.search.bound:solve_integer_program",
        "fewest": "planner.search.bound:bound_device_counts",
        "max_time_capacity": "planner.search.bound:compute_max_time_capacity",
        "most_room": "planner.search.bound:compute_max_time_capacity",
        "relaxed": "planner.search.bound:solve_relaxation",
    },
    "explain": {
        "EVALUATIONS": "planner.solve:EVALUATIONS",
        "OneMore": "planner.sensitivity:OneMore",
        "curve": "planner.sensitivity:curve",
        "explain": "planner.explain:explain_plan",
        "one_more": "planner.sensitivity:one_more",
        "what_if": "planner.sensitivity:what_if",
    },
    "finish": {
        "finish": ("planner.evaluate:build_plan", {"best": "scored"}),
    },
    "fold_parts": {
        "Columns": "planner.variants.fusion_groups:Columns",
        "as_one": "planner.variants.fusion_groups:fuse_members",
        "columns_of": "planner.variants.fusion_groups:group_cells_by_member",
        "members_named": "planner.variants.fusion_groups:select_members",
        "slows_single_rows": ("planner.variants.fusion_groups:is_slower_for_single_rows", {"parts": "groups"}),
        "to_try": "planner.variants.fusion_groups:list_candidate_groups",
    },
    "folds": {
        "Solve": "planner.variants.solver:Solver",
        "compete": "planner.variants.fusion:choose_fusion",
        "evaluate_cells": ("planner.variants.fusion:choose_fusion_for_cells", {"judge": "evaluate"}),
        "judged": ("planner.variants.fusion:choose_fusion_for_cells", {"judge": "evaluate"}),
        "solve_with_folds": "planner.variants.fusion:solve_fused",
        "solved": "planner.variants.fusion:solve_fused",
        "with_folds": "planner.variants.fusion:with_folds",
        "with_one_column_each": "planner.variants.fusion:collapse_plan",
    },
    "given": {
        "given_plan": "planner.evaluate:given_plan",
    },
    "instance": {
        "Floats": "planner.model.instance:Floats",
        "Instance": "planner.model.instance:Instance",
        "Instance.interferes": "planner.model.instance:Instance.has_interference",
        "Instance.loses": "planner.model.instance:Instance.has_switching_cost",
        "Ints": "planner.model.instance:Ints",
        "Matrix": "planner.model.instance:Matrix",
        "build": "planner.model.instance:build_instance",
        "mib": "planner.model.instance:to_mib",
    },
    "knapsack": {
        "best_options": ("planner.search.knapsack:solve_knapsack", {"kind": "type_"}),
        "refit": "planner.search.knapsack:fit_batch_sizes",
    },
    "latency": {
        "quantile": ("planner.latency.queueing:estimate_latency_quantile", {"part": "quantile"}),
    },
    "mend": {
        "mend": ("planner.search.price_guided:improve_by_prices", {"enough": "is_good_enough"}),
    },
    "nodes": {
        "restrict": "planner.search.nodes:restrict_instance",
        "widen": "planner.search.nodes:embed_matrix",
        "worthwhile": "planner.search.nodes:select_nodes",
    },
    "objectives": {
        "Answer": "planner.latency.prediction:Prediction",
        "SIMULATED_REQUESTS": "planner.latency.prediction:SIMULATED_REQUESTS",
        "SPARING": "planner.search.goals.fewest_devices:DEVICE_GOALS",
        "Search": "planner.search.goals.context:SearchContext",
        "evaluate": ("planner.latency.prediction:predict_performance", {"fine": "instance", "end": "scored"}),
        "fewest_devices": "planner.search.goals.fewest_devices:solve_for_fewest_devices",
        "responsive": "planner.search.goals.latency:solve_for_latency",
        "solve_for_latency": "planner.search.goals.latency:solve_for_latency",
    },
    "open_stages": {
        "OpenStages": "planner.model.problem:OpenStages",
    },
    "pack": {
        "EXACT_PACK_NODES": "planner.search.worst_fit:MAX_PACKING_NODES",
        "exact_fit": "planner.search.worst_fit:pack_exactly",
        "pack": "planner.search.worst_fit:pack_members",
        "place_unserved_members": "planner.search.worst_fit:place_unserved_members",
        "serve_the_rest": "planner.search.worst_fit:place_unserved_members",
        "worst_fit": ("planner.search.worst_fit:worst_fit_decreasing", {"level": "option"}),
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
        "Solve": "planner.variants.solver:Solver",
        "compete": "planner.variants.partitioning:choose_partitioning",
        "is_pair": "planner.variants.partitioning:is_pair",
        "pair_of": "planner.variants.partitioning:find_pair",
        "pair_type": "planner.variants.partitioning:pair_type",
        "pair_types": "planner.variants.partitioning:pair_types",
        "possible_pair_types": "planner.variants.partitioning:possible_pair_types",
        "with_pairs": "planner.variants.partitioning:with_pairs",
    },
    "pipeline": {
        "Cell": "planner.latency.pipeline:Cell",
        "Pipeline": "planner.latency.pipeline:Pipeline",
        "pipeline": "planner.latency.pipeline:build_pipeline",
    },
    "place": {
        "settle": "planner.search.postprocess:permute_devices",
    },
    "plan": {
        "Plan": "planner.model.plan:Plan",
        "worth": "planner.model.plan:rank_by_objective",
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
        "heat": "reports.plan:choose_heat_color",
        "html": "reports.plan:render_plan_html",
        "rows": "reports.plan:list_display_rows",
        "terminal": "reports.plan:render_plan_terminal",
    },
    "saving": {
        "Saving": "planner.sensitivity:Saving",
        "Saving.told": "planner.sensitivity:Saving.summary",
        "saving": "planner.sensitivity:estimate_cascade_saving",
    },
    "scale": {
        "rounded": ("planner.search.rounding:round_relaxation", {"ideal": "relaxation"}),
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
        "CELL_WORTH": "planner.search.postprocess:MAX_PRUNING_LOSS",
        "MOST_TO_PRUNE": "planner.search.postprocess:MAX_PRUNING_DEVICES",
        "Scored": "planner.model.score:ScoredMatrix",
        "costs": "planner.model.score:compute_penalty",
        "moves": "planner.model.score:count_changed_cells",
        "prune": ("planner.search.postprocess:prune_cells", {"found": "scored"}),
        "score": "planner.model.score:score_matrix",
    },
    "search": {
        "Budget": "planner.search.budget:Budget",
        "Budget.left": "planner.search.budget:Budget.can_continue",
        "Move": "planner.search.local:Move",
        "bounded_greedy": ("planner.search.greedy:bounded_greedy", {"neighbours": "max_neighbors"}),
        "local_search": "planner.search.local:local_search",
        "one_cell_changes": "planner.search.greedy:generate_neighbors",
        "promise": ("planner.search.bound:bound_score", {"at": "current"}),
        "score_bound": ("planner.search.bound:bound_score", {"at": "current"}),
        "shake": ("planner.search.local:perturb", {"at": "current"}),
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
        "Played": "planner.latency.simulation:SimulationResult",
        "poisson": "planner.latency.simulation:simulate_open_loop",
        "saturated": "planner.latency.simulation:simulate_closed_loop",
    },
    "solve": {
        "finish": ("planner.evaluate:build_plan", {"best": "scored"}),
    },
    "staging": {
        "Loads": "planner.variants.cascades:Loads",
        "best_for": "planner.variants.cascades:choose_stages_for_cells",
        "in_stages": "planner.variants.cascades:choose_stages",
        "with_loads": "planner.variants.cascades:with_loads",
    },
    "throughput": {
        "Steady": "planner.model.simplex:SteadyState",
        "lost": ("planner.model.throughput:compute_switching_seconds", {"kinds": "types"}),
        "room": "planner.model.throughput:compute_time_capacity",
        "solve": ("planner.model.simplex:solve_throughput_lp", {"share": "capacity", "count": "group_size"}),
        "steady": "planner.model.throughput:solve_steady_state",
        "time_capacity": "planner.model.throughput:compute_time_capacity",
    },
    "way_in": {
        "GATEWAY_BYTES": "planner.model.gateways:GATEWAY_BYTES",
        "GATEWAY_REQUESTS": "planner.model.gateways:GATEWAY_REQUESTS",
        "MAX_GATEWAYS": "planner.model.gateways:MAX_GATEWAYS",
        "MOST_GATEWAYS": "planner.model.gateways:MAX_GATEWAYS",
        "carried": "planner.model.gateways:estimate_gateway_rate",
        "gateways_needed": "planner.model.gateways:count_gateways",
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


def install_released_modules() -> None:
    """Make the released modules that no longer have a file importable."""
    sys.meta_path.append(AliasImporter({f"{_PLANNER}.{module}" for module in ALIASES}, _load_released_names))


def _load_released_names(module: str) -> dict[str, Any]:
    released = ALIASES[module.removeprefix(f"{_PLANNER}.")]
    return {name: resolve_alias(module, name) for name in released if "." not in name}


def _import_target(path: str) -> Any:
    package = "ensemblectl" if path.startswith("reports.") else "ensemble_operator"
    return pkgutil.resolve_name(f"{package}.{path}")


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
