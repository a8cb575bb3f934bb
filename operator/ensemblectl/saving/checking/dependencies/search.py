"""Separates the packages that the saved code needs from those that it imports only because they are installed."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass

from ensemble_runtime.config.pins import normalize_name
from ensemblectl.saving.checking.dependencies.trial import Outcome
from ensemblectl.saving.packing.distributions.installed import Installation

_MAX_TRIALS = 16
"""The packages that are still undecided after these count as needed."""


@dataclass
class PackageSearch:
    """Most code needs no further package, which takes one trial."""

    installation: Installation
    present: set[str]
    """The packages that an image has in any case."""
    run: Callable[[set[str]], Outcome]
    """Runs a trial that can import only these packages."""

    def find_smallest_outcome(self) -> Outcome:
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

    def _list_additions(self, outcome: Outcome) -> set[str]:
        return self.installation.find_packages(outcome.modules) - self.present
