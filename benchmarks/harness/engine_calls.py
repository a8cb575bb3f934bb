"""Checks that a benchmark of a saved `predict` measures the engines that `save` has announced."""

from __future__ import annotations

import json
from pathlib import Path

from benchmarks.harness.common import progress
from benchmarks.harness.load import Target
from benchmarks.harness.servers import ask
from ensemble_runtime.config import ModelFormat
from ensemble_runtime.config.call_outcomes import CallOutcome, measure_accelerated_share
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemblectl.util.manifests.files import read_manifest


def require_engine_calls(base: str, manifest: Path) -> None:
    """Log the calls of each converted member, on a server that has loaded its engines and has been under load.

    `save` announces an engine only for where it is faster, so one that has lost against the own method passes.

    Raises:
        RuntimeError: A member has neither served a call, nor has it been measured as slower.
    """
    spec = read_manifest(manifest).ensemble.spec
    options = find_functions_options(spec)
    if options is None or not options.predict:  # in any other form, the members compute all rows
        return
    (statistics,) = json.loads(ask(Target(f"{base}/v2/models/stats", {}, b""), 60))["model_stats"]
    for member in spec.members:
        if member.model.format == ModelFormat.PYTHON:
            continue
        calls = statistics.get("calls", {}).get(member.name, {})
        progress(f"calls of '{member.name}': {calls}")
        if not measure_accelerated_share(calls) and CallOutcome.SLOWER.label not in calls:
            raise RuntimeError(f"{manifest}: the engine of '{member.name}' has served no call; its calls are {calls}")
