"""An ensemble as `ensemblectl up` would serve it on this machine."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from os import environ
from pathlib import Path
from tempfile import TemporaryDirectory

import yaml

from benchmarks.harness.models import CLASSES
from ensemble_operator.manifests.runtime_config import build_local_config
from ensemble_operator.planner.solve import make_plan
from ensemble_runtime.config import Listen, RuntimeConfig
from ensemblectl.running.local.planning import prepare_planning


@contextmanager
def fresh_profiles() -> Iterator[Path]:
    """Use an empty profile cache for everything that is planned in this context."""
    before = environ.get("XDG_CACHE_HOME")
    with TemporaryDirectory() as folder:
        environ["XDG_CACHE_HOME"] = folder
        try:
            yield Path(folder)
        finally:
            if before is None:
                del environ["XDG_CACHE_HOME"]
            else:
                environ["XDG_CACHE_HOME"] = before


def planned(
    name: str, paths: Sequence[Path], shape: Sequence[int], batches: Sequence[int], *, fuse: bool = True
) -> RuntimeConfig:
    """Plan members with input `x` and ten class probabilities as output; `fuse` allows fusing them."""
    kind = "ONNX" if paths[0].suffix == ".onnx" else "TorchScript"
    members = [
        {"name": path.stem, "model": {"uri": path.as_uri(), "format": kind}, "fuse": fuse, "batchSizes": list(batches)}
        for path in paths
    ]
    spec = {
        "members": members,
        "inputs": [{"name": "x", "datatype": "FP32", "shape": list(shape)}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [CLASSES]}],
    }
    document = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": name}}
    with TemporaryDirectory() as folder:
        manifest = Path(folder) / "ensemble.yaml"
        manifest.write_text(yaml.safe_dump({**document, "spec": spec}))
        prepared = prepare_planning(manifest, [])
    return build_local_config(prepared.ensemble, prepared.digests, make_plan(prepared.problem), Listen())
