"""A process that runs the functions and the pickled members on the stored samples, while some packages are hidden.

It is no subcommand of the runtime, because those inherit the imports of their host.
"""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.checks.samples import Samples, read_samples
from ensemble_runtime.commands.messages.split import ChainRequest
from ensemble_runtime.config import Member
from ensemble_runtime.config.pins import normalize_name
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.programs.functions.project.scratch import is_in_scratch
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.verification.transforms import TransformCheck
from ensemble_runtime.util.optional_dependencies import reduce_garbage_collection
from ensemblectl.saving.checking.isolation import Isolation, prepare_python
from ensemblectl.saving.packing.outside import OpenedFiles, record_opened_files

_REQUEST = "request.json"
_OUTCOME = "outcome.json"
_MAX_SECONDS = 1800


class TrialRequest(BaseModel):
    """The steps to run, and the packages to hide."""

    ensemble: ChainRequest
    samples: Path
    members: set[str]
    named_modules: set[str] = set()
    """Those that the pickles name. They are imported first, so that their optional imports do not count as lazy."""
    hidden_packages: set[str] = set()
    hidden_modules: set[str] = set()


class TrialResult(BaseModel):
    """The observations of one trial."""

    failures: dict[str, str] = {}
    """The cause, for each step that has failed or differs from the samples."""
    modules: set[str] = set()
    """Those that loading or running has imported."""
    lazy_modules: set[str] = set()
    """Those that only running has imported."""
    paths: set[str] = set()


def run_trial(request: TrialRequest, isolation: Isolation | None, **variables: str) -> TrialResult:
    """Run a trial in a new process and an empty folder, without GPUs, and with further environment variables."""
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as folder:
        Path(folder, _REQUEST).write_text(request.model_dump_json(by_alias=True), "utf-8")
        command, environment = prepare_python(["-m", __name__], request.samples.parent, isolation)
        with suppress(subprocess.TimeoutExpired):
            subprocess.run(
                command,
                cwd=folder,
                env=environment | {"CUDA_VISIBLE_DEVICES": "", **variables},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                timeout=_MAX_SECONDS,
            )
        try:
            return TrialResult.model_validate_json(Path(folder, _OUTCOME).read_bytes())
        except FileNotFoundError:
            return TrialResult(failures={"the process": "it has crashed or timed out"})


class _HidingFinder:
    """Replaces Python's path finder. Libraries also probe for a package with `find_spec`, or read its version."""

    invalidate_caches = staticmethod(PathFinder.invalidate_caches)

    def __init__(self, modules: Collection[str], packages: Collection[str]) -> None:
        self._modules = modules
        self._packages = packages

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name in self._modules:  # a project may have a module of the same name
            return PathFinder.find_spec(name, list(filter(is_in_scratch, sys.path)), target)
        return PathFinder.find_spec(name, path, target)

    def find_distributions(self, context: Any) -> Any:
        is_hidden = normalize_name(context.name or "") in self._packages
        return iter(()) if is_hidden else PathFinder.find_distributions(context)


class _TrialRunner:
    def __init__(self, request: TrialRequest, folder: Path) -> None:
        self._request = request
        self._ensemble = request.ensemble
        self._folder = folder
        self._samples: Samples = read_samples(request.samples)
        self._outcome = TrialResult()

    def run(self) -> TrialResult:
        steps: dict[str, Callable[[], None]] = {}
        if self._ensemble.transforms:
            steps["the functions"] = self._check_functions
        for member in self._ensemble.members:
            if member.name in self._request.members:
                steps[f"member '{member.name}'"] = partial(self._check_member, member)
        before = _list_modules()
        for name, check in steps.items():
            try:
                check()
            except Exception as error:  # the user's code may raise anything
                self._outcome.failures[name] = str(error)
        self._outcome.modules = _list_modules() - before
        return self._outcome

    @contextmanager
    def _observe(self) -> Iterator[None]:
        for name in sorted(self._request.named_modules - sys.modules.keys()):
            with suppress(Exception):  # the code may import it on a branch that never runs
                importlib.import_module(name)
        before = _list_modules()
        with record_opened_files(OpenedFiles(self._outcome.paths)):
            yield
        self._outcome.lazy_modules |= _list_modules() - before

    def _check_functions(self) -> None:
        chain = load_chain(self._ensemble, fetch_transform_files(self._ensemble, self._folder))
        options = find_functions_options(self._ensemble)
        if options is not None and (options.side_effects or options.was_saved_on_gpu):  # a trial has no GPU
            return
        check = TransformCheck(chain, self._samples.provenance.clock)
        with self._observe():
            for request in self._samples.requests:
                check.add(request)
        for mismatch in check.list_mismatches():
            if not mismatch.reads_clock:
                self._outcome.failures[mismatch.step] = mismatch.cause

    def _check_member(self, member: Member) -> None:
        # Most trials run no member, and these imports are slow.
        from ensemble_runtime.models.engines.tuning_cache import TuningCache
        from ensemble_runtime.models.members.loader import load_cpu_reference

        ensemble = self._ensemble
        files = (fetch(member.model, self._folder).path, None)
        predictions = ensemble.combination.predictions
        model = load_cpu_reference(member, files, ensemble.inputs, ensemble.outputs, predictions, TuningCache())
        for batch in self._samples.batches:
            with self._observe():
                outputs = model.predict([batch.inputs[spec.name] for spec in ensemble.inputs])
            if member.name not in batch.outputs or batch.full_shapes:
                continue
            expected = [batch.outputs[member.name][spec.name] for spec in ensemble.outputs]
            if relative_difference(expected, outputs) > tolerances.FP32.relative:
                self._outcome.failures[f"the outputs of '{member.name}'"] = "they differ from the samples"


def _list_modules() -> set[str]:
    """Return the modules that were imported from files, but not those of a project. Those of a pickle have no spec."""
    names = set()
    for name, module in list(sys.modules.items()):
        with suppress(AttributeError):
            spec = object.__getattribute__(module, "__spec__")  # `getattr` would load a lazy module
            if spec.has_location and not is_in_scratch(spec.origin):
                names.add(name)
    return names


def _main() -> None:
    reduce_garbage_collection()
    folder = Path.cwd()
    request = TrialRequest.model_validate_json((folder / _REQUEST).read_bytes())
    sys.meta_path[sys.meta_path.index(PathFinder)] = _HidingFinder(request.hidden_modules, request.hidden_packages)
    (folder / _OUTCOME).write_text(_TrialRunner(request, folder).run().model_dump_json(), "utf-8")
    os._exit(0)  # the user's code may have left threads running


if __name__ == "__main__":
    _main()
