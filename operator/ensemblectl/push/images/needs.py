"""What an ensemble needs from its image, and what this release's runtime images have."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from importlib import metadata, resources

from ensemble_operator.api.contradiction import Path as FieldPath
from ensemble_operator.api.document import spell
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config import DeviceKind, ModelSource
from ensemble_runtime.config.formats import source_info
from ensemble_runtime.util.filesystems import STORE_EXTRAS
from ensemble_runtime.util.installation import list_requirements
from ensemble_runtime.versions.installed import describe_mismatch
from ensemble_runtime.versions.pins import (
    PYTHON,
    parse_release,
    parse_requirements,
    select_required,
    split_pin,
    to_versions,
)
from ensemblectl.local.training.requirements import PROJECT, TrainedModel, parse_name
from ensemblectl.local.training.selection import read_trained_model
from ensemblectl.messages import format_names
from ensemblectl.push.files import find_sources

IMAGE_PYTHON = "3.11"


@dataclass(frozen=True)
class Needs:
    """The requirements of an ensemble's pods."""

    sources: dict[FieldPath, ModelSource]
    models: dict[FieldPath, TrainedModel]
    """The recorded versions of each source."""
    extras: frozenset[str]
    """The extras besides ONNX Runtime, which every image has in some build."""
    variant: str
    """The smallest runtime image in which the operator may run it."""
    may_use_gpus: bool
    plugins: frozenset[str]
    """The third-party packages that implement its formats, rules and transforms."""


def read_data_file(name: str) -> str:
    """Return a file that is shipped with this package."""
    return (resources.files(__package__) / "data" / name).read_text(encoding="utf-8")


def read_image_versions(variant: str) -> dict[str, str]:
    """Return the versions in a runtime image by name. `make lock` writes these lists."""
    pins, _ = parse_requirements(read_data_file(f"{variant}.txt"))
    return to_versions(pins) | {PYTHON: IMAGE_PYTHON}


def collect_needs(spec: EnsembleSpec, destination: str) -> Needs:
    """Return the needs of an ensemble whose local files move to `destination`. No file is downloaded or loaded."""
    sources = dict(find_sources(spec))
    formats = [source_info(source) for source in sources.values()]
    has_gpu_member = any(DeviceKind.GPU in spec.get_device_kinds(member) for member in spec.members)
    return Needs(
        sources=sources,
        models={field: read_trained_model(spell(field), source, fetch=False) for field, source in sources.items()},
        extras=_list_extras(spec, destination),
        variant="full" if any(info.image == "full" for info in formats) else "onnx",
        may_use_gpus=has_gpu_member and spec.can_use_gpus,
        plugins=_find_plugins(spec),
    )


def _list_extras(spec: EnsembleSpec, destination: str) -> frozenset[str]:
    sources = [source for _, source in find_sources(spec)]
    uris = [destination if source.uri.startswith("file://") else source.uri for source in sources]
    if spec.serving.prediction_log is not None:
        uris.append(spec.serving.prediction_log.uri)

    extras = {source_info(source).extra for source in sources}
    extras |= {transform.parse_options().extra for transform in spec.transforms or ()}
    extras |= {STORE_EXTRAS.get(uri.partition("://")[0]) for uri in uris}
    return frozenset(extra for extra in extras if extra and extra != "runtime")


def _find_plugins(spec: EnsembleSpec) -> frozenset[str]:
    names = {source.format for _, source in find_sources(spec)}
    names |= {spec.combination.rule, *(transform.type for transform in spec.transforms or ())}
    packages = set()
    for group in ("ensembles.backends", "ensembles.rules", "ensembles.transforms"):
        for entry in metadata.entry_points(group=group):
            if entry.name in names and entry.dist is not None:
                packages.add(entry.dist.name)
    return frozenset(packages - {PROJECT})


def list_problems(needs: Needs) -> list[str]:
    """Return the reasons why the runtime image cannot serve an ensemble."""
    installed = read_image_versions(needs.variant)
    models_by_problem = defaultdict(list)
    for field, model in needs.models.items():
        mismatch = describe_mismatch(model.pins, installed, place="the image")
        if mismatch and needs.sources[field].require_versions is not False:
            models_by_problem[mismatch].append(model.name)
        # The user lists the packages of a program. Those of a pickle may be all that MLflow saw during training.
        absent = list_absent_packages(model, needs.variant)
        if absent and needs.sources[field].allow_code:
            models_by_problem[f"needs {format_names(absent)}"].append(model.name)

    problems = [f"{format_names(names, limit=2)}: {problem}" for problem, names in models_by_problem.items()]
    for extra in sorted(needs.extras):
        if any(parse_name(requirement) not in installed for requirement in list_requirements([extra])):
            problems.append(f"the image lacks the extra '{extra}'")
    return problems


def list_major_differences(needs: Needs) -> list[str]:
    """Describe the packages of the user's code that the runtime image has in another major version."""
    installed = read_image_versions(needs.variant)
    differences = set()
    for field, source in needs.sources.items():
        if not source.allow_code:
            continue
        for name, version in to_versions(needs.models[field].pins).items():
            if parse_release(installed.get(name, version))[0] != parse_release(version)[0]:
                differences.add(f"{name} {installed[name]} instead of {version}")
    return sorted(differences)


def list_absent_packages(model: TrainedModel, variant: str) -> list[str]:
    """Return the pins of a model that need no exact match, but of which a runtime image has no version."""
    present = {PROJECT, *read_image_versions(variant)}
    required = select_required(model.pins)
    return [pin for pin in model.pins if pin not in required and split_pin(pin)[0] not in present]
