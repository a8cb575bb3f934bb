"""What an ensemble needs from its image, and what this release's runtime images have."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from importlib import metadata, resources
from pathlib import Path

from packaging.markers import Marker

from ensemble_operator.api.contradiction import Path as FieldPath
from ensemble_operator.api.document import spell
from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config import DeviceKind, ModelFormat, ModelSource
from ensemble_runtime.config.formats import source_info
from ensemble_runtime.config.pins import (
    PYTHON,
    XGBOOST,
    format_release,
    make_pins,
    parse_release,
    parse_requirements,
    select_required,
    split_pin,
    to_versions,
)
from ensemble_runtime.data.versions.installed import describe_mismatch
from ensemble_runtime.data.versions.xgboost_files import NEWEST_KNOWN_RELEASE, explain_misreading, read_writer_release
from ensemble_runtime.util.filesystems import STORE_EXTRAS
from ensemble_runtime.util.installation import list_requirements
from ensemblectl.cluster.push.files import find_sources
from ensemblectl.running.local.training.requirements import PROJECT, TrainedModel, parse_name
from ensemblectl.running.local.training.selection import locate_file, read_trained_model
from ensemblectl.running.local.training.wheels import find_wheels
from ensemblectl.util.messages import format_names

TORCH = "torch"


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
    wheels: dict[str, Path]
    """The packages that are on no index, by name."""

    @property
    def code_pins(self) -> set[str]:
        """The pins of the user's code, and of torch members. Those of a pickle may be all that MLflow has seen."""
        pins: set[str] = set()
        for field, source in self.sources.items():
            if source.allow_code or source_info(source).gpu_framework == TORCH:
                pins.update(self.models[field].pins)
        return pins

    @property
    def torch(self) -> str | None:
        """The newest version of torch among those pins."""
        versions = [version for name, version in map(split_pin, self.code_pins) if name == TORCH]
        return max(versions, key=parse_release, default=None)


def is_chosen_by_variant(name: str) -> bool:
    """Return whether a package is part of a GPU image's CUDA or ONNX Runtime, whose builds overwrite each other."""
    has_build_name = re.fullmatch(r"onnxruntime(-gpu)?|triton|(cuda|nvidia)-.*", name) is not None
    return has_build_name and any(name in read_image_versions(variant) for variant in ("onnx", "full", "cuda12"))


def read_data_file(name: str) -> str:
    """Return a file that is shipped with this package."""
    return (resources.files(__package__) / "data" / name).read_text(encoding="utf-8")


def read_image_versions(variant: str) -> dict[str, str]:
    """Return the versions in a runtime image by name, Python's among them. `make lock` writes these lists."""
    pins, _ = parse_requirements(read_data_file(f"{variant}.txt"))
    return to_versions(pins)


def collect_needs(spec: EnsembleSpec, destination: str) -> Needs:
    """Return the needs of an ensemble whose local files move to `destination`. No file is downloaded or loaded."""
    sources = dict(find_sources(spec))
    formats = [source_info(source) for source in sources.values()]
    has_gpu_member = any(DeviceKind.GPU in spec.get_device_kinds(member) for member in spec.members)
    return Needs(
        sources=sources,
        models={field: _read_versions(spell(field), source) for field, source in sources.items()},
        extras=_list_extras(spec, destination),
        variant="full" if any(info.image == "full" for info in formats) else "onnx",
        may_use_gpus=has_gpu_member and spec.can_use_gpus,
        plugins=_find_plugins(spec),
        wheels=find_wheels(spec),
    )


def _read_versions(name: str, source: ModelSource) -> TrainedModel:
    """Return a source's versions. A file of XGBoost needs its own only if the runtime images may misread it."""
    model = read_trained_model(name, source, fetch=False)
    path = locate_file(source, fetch=False)
    if source.format != ModelFormat.XGBOOST or path is None or not path.is_file():
        return model
    content = path.read_bytes()
    writer = read_writer_release(content)
    reader = parse_release(read_image_versions("onnx")[XGBOOST])
    if writer[:2] <= NEWEST_KNOWN_RELEASE and explain_misreading(content, reader) is None:
        return model
    return replace(model, pins=make_pins(to_versions(model.pins) | {XGBOOST: format_release(writer)}))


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


def list_problems(needs: Needs, variant: str) -> list[str]:
    """Return the reasons why a runtime image cannot serve an ensemble."""
    installed = read_image_versions(variant)
    models_by_problem = defaultdict(list)
    for field, model in needs.models.items():
        mismatch = describe_mismatch(model.pins, installed, place="the image")
        if mismatch and needs.sources[field].require_versions is not False:
            models_by_problem[mismatch].append(model.name)
        # The user lists the packages of a program. Those of a pickle may be all that MLflow saw during training.
        absent = list_absent_packages(model, variant)
        if absent and needs.sources[field].allow_code:
            models_by_problem[f"needs {format_names(absent)}"].append(model.name)

    problems = [f"{format_names(names, limit=2)}: {problem}" for problem, names in models_by_problem.items()]
    if needs.wheels:
        problems.append(f"the image lacks the local packages {format_names(sorted(needs.wheels))}")
    for extra in sorted(needs.extras):
        if not _has_extra(installed, extra):
            problems.append(f"the image lacks the extra '{extra}'")
    return problems


def _has_extra(installed: Mapping[str, str], extra: str) -> bool:
    """A requirement may apply only to other versions of Python than the image's."""
    for line in list_requirements([extra]):
        marker = line.partition(";")[2]
        is_required = not marker or Marker(marker).evaluate({"python_version": installed[PYTHON]})
        if is_required and parse_name(line) not in installed:
            return False
    return True


def list_differences(needs: Needs, variant: str, *, are_major: bool) -> list[str]:
    """Describe the packages of the user's code that a runtime image has in another major, or else minor, version."""
    installed = read_image_versions(variant)
    differences = []
    for name, version in map(split_pin, sorted(needs.code_pins)):
        actual = installed.get(name, version)
        digits = 2 if name == TORCH else 1  # each release of torch has breaking changes
        is_major = parse_release(actual)[:digits] != parse_release(version)[:digits]
        if actual != version and is_major == are_major:
            differences.append(f"{name} {actual} instead of {version}")
    return differences


def list_absent_packages(model: TrainedModel, variant: str) -> list[str]:
    """Return the pins of a model that need no exact match, but of which a runtime image has no version."""
    present = {PROJECT, "onnxruntime", "onnxruntime-gpu", *read_image_versions(variant)}
    required = select_required(model.pins)
    return [pin for pin in model.pins if pin not in required and split_pin(pin)[0] not in present]
