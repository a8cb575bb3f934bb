"""Finds the packages that the saved code needs, and completes the pins and the wheels of a draft.

A pickle names only some of them, and libraries import many others just because they are installed. So the stored
requests run in a `trial` process that cannot import what an image would lack, and packages are added until they pass.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ensemble_runtime.config.pins import CLOUDPICKLE, normalize_name, to_versions
from ensemble_runtime.config.transforms.functions import FUNCTIONS_ROLE
from ensemblectl.data.item_rows import describe_chain
from ensemblectl.running.local.training.wheels import PACKAGES
from ensemblectl.saving.checking.isolation import Isolation
from ensemblectl.saving.checking.trial import TrialRequest, TrialResult, run_trial
from ensemblectl.saving.packing.captures import Captures
from ensemblectl.saving.packing.installed import (
    Installation,
    limit_pins,
    list_image_packages,
    read_installation,
)
from ensemblectl.saving.packing.wheels import write_wheel
from ensemblectl.saving.writing.folder import MANIFEST, SAMPLES
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import format_names

_CAUSE_CHARACTERS = 200

_MAX_TRIALS = 16
"""The packages that are still undecided after these count as needed."""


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
) -> TrialResult:
    spec = read_manifest(draft / MANIFEST).ensemble.spec
    has_foreign_packages = not installation.find_packages(modules) <= list_image_packages("full")
    members = set()
    for member in spec.members:
        has_code = member.model.allow_code or CLOUDPICKLE in to_versions(member.model.trained_with or ())
        if has_code or (member.model.allow_pickle and has_foreign_packages):
            members.add(member.name)

    def run(visible: set[str]) -> TrialResult:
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

    return _PackageSearch(installation, present, run).find_smallest_outcome()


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


@dataclass
class _PackageSearch:
    """Most code needs no further package, which takes one trial."""

    installation: Installation
    present: set[str]
    """The packages that an image has in any case."""
    run: Callable[[set[str]], TrialResult]
    """Runs a trial that can import only these packages."""

    def find_smallest_outcome(self) -> TrialResult:
        """Return the trial with the fewest packages that does as well as one with all of them."""
        bare = self.run(self.present)
        if not bare.failures:
            return bare
        best = self.run(set(self.installation.packages))
        if bare.failures == best.failures:
            return bare

        # An error usually names the missing package, so first try without all others.
        words = set(map(normalize_name, re.findall(r"[\w-]+", " ".join(bare.failures.values()))))
        candidates = self._list_additions(best)
        groups = [sorted(candidates - words), sorted(candidates & words)]
        trials = 0
        while groups and trials < _MAX_TRIALS:
            needed = self._list_additions(best)
            group = [name for name in groups.pop(0) if name in needed]
            others = self.installation.add_requirements(needed.difference(group))
            if others >= needed:  # the others require all of the group
                continue
            trials += 1
            outcome = self.run(self.present | others) if others else bare
            if outcome.failures.items() <= best.failures.items():
                best = outcome
            elif len(group) > 1:
                middle = len(group) // 2
                groups += [group[:middle], group[middle:]]
        return best

    def _list_additions(self, outcome: TrialResult) -> set[str]:
        return self.installation.find_packages(outcome.modules) - self.present
