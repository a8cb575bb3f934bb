"""Runs an ensemble with transforms in this process, with the server's members and rules."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import chdir
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.runtime_config import to_runtime_member
from ensemble_runtime.models.backends.base import default_cpu_device
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.programs.transforms.registry import load_chain
from ensemblectl.importing.init.evidence import Hints
from ensemblectl.importing.init.generate import generate_manifest

Tensors = Mapping[str, np.ndarray]


def load_ensemble(spec: EnsembleSpec) -> Callable[..., Tensors]:
    """Return a function from a photo, and optionally the names of the wanted outputs, to its result."""
    models = []
    for member in spec.members:
        paths = [Path(unquote(urlsplit(source.uri).path)) for source in member.sources]
        prepare = paths[1] if member.prepare else None
        arguments = (spec.inputs, spec.outputs, default_cpu_device(), spec.combination.predictions, prepare)
        models.append(load_member(to_runtime_member(member, ""), paths[0], *arguments))
    chain = load_chain(spec)

    def predict(rows: Tensors) -> Tensors:
        inputs = [np.ascontiguousarray(rows[tensor.name]) for tensor in spec.inputs]
        results = [model.predict(inputs) for model in models]
        stacked = [np.stack(values) for values in zip(*results, strict=True)]
        combined = combine_outputs(spec.outputs, spec.combination, [1.0] * len(models), stacked)
        return {tensor.name: values for tensor, values in zip(spec.outputs, combined, strict=True)}

    return lambda photo, wanted=None: chain.run({chain.signature.inputs[0].name: photo}, predict, wanted)


def generate_spec(folder: Path, *files: Path, **options: Any) -> EnsembleSpec:
    """Run `init --strict` in `folder`, and write its manifest to `ensemble.yaml` there."""
    settings = {"name": "yolo", "hints": Hints(), "shapes": {}, "strict": True, **options}
    with chdir(folder):
        text = generate_manifest(list(map(str, files)), **settings)
    (folder / "ensemble.yaml").write_text(text)
    return load_manifest(text, folder=str(folder)).ensemble.spec
