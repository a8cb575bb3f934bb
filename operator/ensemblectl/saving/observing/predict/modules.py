"""Chooses the torch modules of `predict` that run as they are on a GPU, and describes them for its layout."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from ensemble_runtime.models.modules.conventions import HALF_NAMES, has_gpu_weights, name_dtype
from ensemble_runtime.programs.functions.layout import ModelIdentity, ModuleLayout
from ensemble_runtime.programs.functions.project.fingerprints import compute_fingerprint
from ensemblectl.saving.observing.module_observer import ModuleObserver, ObservedModule
from ensemblectl.saving.reading.definition import Definition, LiveModel, make_unique, to_object_name
from ensemblectl.saving.reading.project import ModuleLoading
from ensemblectl.util.messages import format_names


@dataclass(frozen=True)
class PlannedModule:
    """A module, before it has a member."""

    model: LiveModel
    layout: ModuleLayout
    digest: str
    """It covers all that the module's profile depends on."""
    rows: float
    """Those of a record."""


@dataclass(frozen=True)
class ModulePlan:
    """The outcome for each torch model that the program has called, by its name."""

    modules: Mapping[str, PlannedModule]
    obstacles: Mapping[str, str]

    def reject_all(self, obstacle: str) -> ModulePlan:
        """Return the plan without modules."""
        return ModulePlan({}, {**self.obstacles, **dict.fromkeys(self.modules, obstacle)})


def plan_modules(definition: Definition, observer: ModuleObserver) -> ModulePlan:
    """Return the modules that an executor can call."""
    obstacles = {}
    candidates = []
    for model in definition.modules:
        observed = observer.find(model.original)
        if observed is not None and observed.obstacle is not None:
            obstacles[model.name] = observed.obstacle
        elif observed is not None:
            candidates.append((model, observed))

    inner = {id(part) for model, _ in candidates for part in list(model.original.modules())[1:]}
    loading = None if definition.project is None else definition.project.loading
    groups: list[object] = []
    modules: dict[str, PlannedModule] = {}
    for model, observed in candidates:
        if loading is not None and id(model.original) in inner:  # only its export was tried apart from the whole
            continue
        if observed.arguments not in groups:
            groups.append(observed.arguments)
        member = make_unique(to_object_name(model.name, "member"), [each.layout.member for each in modules.values()])
        layout = _describe_module(model, observed, member, groups.index(observed.arguments), loading)
        modules[model.name] = PlannedModule(
            model, layout, _hash_module(model, layout), observed.rows / observer.records
        )
    return ModulePlan(modules, obstacles)


def _describe_module(
    model: LiveModel, observed: ObservedModule, member: str, group: int, loading: ModuleLoading | None
) -> ModuleLayout:
    assert observed.convention is not None and observed.example is not None
    return ModuleLayout(
        member=member,
        method=observed.method,
        group=group,
        convention=observed.convention,
        example=observed.example,
        identity=None if loading is None else _add_casts(model, loading.identities[model.name], loading.root),
    )


def _add_casts(model: LiveModel, identity: ModelIdentity, root: str) -> ModelIdentity:
    """A worker has FP32 weights where a GPU has 16 bits. Without a GPU, `save` cannot know whether one will."""
    dtypes = {name_dtype(weight.dtype) for weight in model.original.parameters()}.intersection(HALF_NAMES)
    if not dtypes and not has_gpu_weights(model.original):
        dtypes = set(HALF_NAMES)
    casts = {dtype: compute_fingerprint(model.original, root, dtype) or "" for dtype in sorted(dtypes)}
    return identity.model_copy(update={"casts": tuple(casts.items())})


def _hash_module(model: LiveModel, layout: ModuleLayout) -> str:
    weights = compute_fingerprint(model.original, "\0") if layout.identity is None else ""
    return hashlib.sha256(f"{weights}{layout.model_dump_json()}".encode()).hexdigest()


def explain_missing_cells(
    definition: Definition, observer: ModuleObserver, plan: ModulePlan, *, has_side_effects: bool
) -> str | None:
    """Return why the process of a GPU could not run these modules for workers that see none."""
    for name, module in plan.modules.items():
        observed = observer.find(module.model.original)
        if observed is not None and observed.has_varying_convention:
            return f"only some calls of '{name}' use autocast or TF32"
    loading = None if definition.project is None else definition.project.loading
    if loading is None or not plan.modules:
        return None
    if loading.thread is not None:
        return f"it starts the thread '{loading.thread}', which a further process would start again"
    late = sorted(plan.modules.keys() & loading.in_records)
    if late and has_side_effects:
        return f"only a record loads {format_names(late)}, and a record has side effects"
    return None


def measure_unshared_bytes(definition: Definition, modules: Sequence[PlannedModule]) -> int:
    """Return the memory of the modules that each worker loads for itself, in FP32."""
    loading = None if definition.project is None else definition.project.loading
    if loading is None:
        return 0
    late = [module.model for module in modules if module.model.name in loading.after_import]
    return sum(4 * weight.numel() for model in late for weight in model.original.parameters())


def assign_member(module: PlannedModule, member: str, *, is_exported: bool) -> PlannedModule:
    """Return the module with the name of its member in the manifest."""
    return replace(module, layout=module.layout.model_copy(update={"member": member, "is_exported": is_exported}))
