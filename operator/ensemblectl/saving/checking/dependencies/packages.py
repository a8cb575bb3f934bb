"""Completes the pins of a draft, and writes the wheels of its local packages."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ensemble_runtime.config.pins import CLOUDPICKLE, to_versions
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE
from ensemblectl.data.item_rows import describe_chain
from ensemblectl.running.local.training.wheels import PACKAGES
from ensemblectl.saving.checking.dependencies.search import PackageSearch
from ensemblectl.saving.checking.dependencies.trial import Outcome, TrialRequest, run_trial
from ensemblectl.saving.checking.isolation import Isolation
from ensemblectl.saving.packing.capture.findings import Captures
from ensemblectl.saving.packing.distributions.installed import (
    Installation,
    limit_pins,
    list_image_packages,
    read_installation,
)
from ensemblectl.saving.packing.distributions.wheels import write_wheel
from ensemblectl.saving.writing.folder import MANIFEST, SAMPLES
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import format_names

_CAUSE_CHARACTERS = 200


def provide_packages(
    draft: Path, spec: dict[str, Any], captures: Captures, isolation: Isolation | None, *, runs_trials: bool
) -> list[str]:
    """Add pins to `spec` and wheels to the draft, and return the warnings.

    Raises:
        SaveError: A local package cannot be stored.
    """
    if not captures.modules:
        return []
    installation = read_installation()
    named = installation.find_packages(captures.modules)
    implied = installation.add_requirements(named)
    needed = set(named)
    imported = set(implied)
    warnings = []
    has_only_known_estimators = CLOUDPICKLE not in named and named <= list_image_packages("onnx")
    if runs_trials and not has_only_known_estimators:
        present = implied | installation.add_requirements(list_image_packages("onnx"))
        outcome = _search(draft, installation, captures.modules, present, isolation)
        captures.paths |= outcome.paths
        imported = installation.find_packages(outcome.modules)
        needed |= imported - present
        needed |= (installation.find_packages(outcome.lazy_modules) & list_image_packages("onnx")) - implied
        for step, cause in outcome.failures.items():
            warnings.append(
                f"`trainedWith` may lack packages that are imported on demand; {step}: {cause[:_CAUSE_CHARACTERS]}"
            )

    # A library in the chart's images has its requirements there, which may be others than those of this version.
    foreign = needed - list_image_packages("full")
    required = installation.add_requirements(foreign) & imported
    added = (*installation.pin(needed - named), *installation.pin(required - named))
    for source in _list_code_sources(spec):
        source["trainedWith"] = list(limit_pins((*source.get("trainedWith", ()), *added)))
    return warnings + _write_wheels(installation, needed, draft / PACKAGES, captures)


def _search(
    draft: Path, installation: Installation, modules: set[str], present: set[str], isolation: Isolation | None
) -> Outcome:
    spec = read_manifest(draft / MANIFEST).ensemble.spec
    has_foreign_packages = not installation.find_packages(modules) <= list_image_packages("full")
    members = set()
    for member in spec.members:
        has_code = CLOUDPICKLE in to_versions(member.model.trained_with or ())
        if has_code or (member.model.allow_pickle and has_foreign_packages):
            members.add(member.name)

    def run(visible: set[str]) -> Outcome:
        request = TrialRequest(
            ensemble=describe_chain(spec),
            samples=(draft / SAMPLES).absolute(),
            members=members,
            named_modules={
                name for name in modules if installation.find_packages([name]) & list_image_packages("onnx")
            },
            hidden_packages=installation.packages.keys() - visible,
            hidden_modules=installation.list_other_modules(visible),
        )
        return run_trial(request, isolation)

    return PackageSearch(installation, present, run).find_smallest_outcome()


def _list_code_sources(spec: dict[str, Any]) -> list[dict[str, Any]]:
    """All steps share one environment, so the members' entries change only without functions."""
    if "transforms" in spec:
        return [spec["transforms"][0]["files"][FUNCTIONS_ROLE]]
    sources = [member["model"] for member in spec["members"]]
    return [source for source in sources if source.get("allowPickle")]


def _write_wheels(installation: Installation, needed: set[str], folder: Path, captures: Captures) -> list[str]:
    stored = []
    replaced = []
    for name in sorted(installation.add_requirements(needed)):
        package = installation.packages[name]
        if package.is_local:
            wheel = write_wheel(package, installation.packages, folder)
            if package.project is not None:  # unlike a release, a working copy may hold anything
                captures.check_wheel(wheel)
            stored.append(name)
        elif not package.is_from_index:
            replaced.append(name)
    warnings = []
    if stored:
        warnings.append(
            f"{format_names(stored)}: not from an index, so stored in {PACKAGES}/, which `push --build-image` installs"
        )
    if replaced:
        warnings.append(f"{format_names(replaced)}: an image gets the build from the index, and not your local one")
    return warnings
