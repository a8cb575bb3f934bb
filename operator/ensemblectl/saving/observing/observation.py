"""What `save` learns by running the user's code, whether that is `predict` or separate functions."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ensemble_runtime.checks.requests import ClockUse, RecordCosts
from ensemble_runtime.config.transforms.functions import GpuNeeds
from ensemble_runtime.programs.functions.layout import Record
from ensemblectl.saving.observing.cases import StoredCases
from ensemblectl.saving.observing.module_observer import ModuleObserver
from ensemblectl.saving.packing.captures import Captures
from ensemblectl.saving.progress import Progress
from ensemblectl.saving.reading.definition import LiveModel
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.ledger import RunLedger
from ensemblectl.saving.running.plain import EnsembleRun, PlainEnsemble
from ensemblectl.saving.tensors.rules import RuleSetup
from ensemblectl.saving.tensors.signature import SavedSignature


@dataclass(frozen=True)
class Workspace:
    """The records on which the code runs, and a place for synthetic files."""

    data: Any
    sample: Sample
    record: Record
    progress: Progress
    scratch: Path
    ledger: RunLedger
    captures: Captures
    allows_gpus: bool = True
    """Whether the settings of the manifest do."""
    observer: ModuleObserver = field(default_factory=ModuleObserver)

    def make_folder(self) -> Path:
        """Return an empty folder that exists until `save` returns."""
        return Path(tempfile.mkdtemp(dir=self.scratch))


@dataclass(frozen=True)
class Observation:
    """Everything from which a folder is written."""

    plain: PlainEnsemble
    runs: Sequence[EnsembleRun]
    signature: SavedSignature
    clock: ClockUse
    warnings: Sequence[str]
    drift: float = 0.0
    """The largest difference between the results of `runs` and those of the user's own objects."""
    rule: RuleSetup | None = None
    cases: StoredCases | None = None
    """The requests to store, unless they follow from the signature."""
    originals: Sequence[LiveModel] = ()
    """The models that `predict` may call."""
    calls: Mapping[str, str] = field(default_factory=dict)
    """See `SaveReport.calls`."""
    has_list_records: bool = False
    """Whether each record of `data` was a bare list."""
    gpu: GpuNeeds | None = None
    """Set if the workers run on GPUs."""
    placement: str = ""
    """See `SaveReport.placement`."""
    costs: RecordCosts | None = None
    """Set if the functions have side effects, or have run on a GPU."""
    modules: Sequence[LiveModel] = ()
    """The models that run as they are on a GPU."""
    module_notes: Mapping[str, str] = field(default_factory=dict)
    """See `SaveReport.modules`."""
    gpu_tolerance: float | None = None
    """Set if the program has run on a GPU, and keeps it."""
    is_stateful: bool = False
