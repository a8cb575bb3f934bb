"""Keeps the samples of `save` in force after a command has changed the weights or removed members.

Each step is checked on its own stored inputs. The values of the functions and of the remaining members therefore still
apply, and only the rule's outputs are computed again.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.checks.samples import SampleBatch, Samples, read_samples
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.combine.outputs import combine_outputs
from ensemble_runtime.programs.verification.digests import hash_members, hash_rule, hash_transforms
from ensemblectl.checking.verify.stored.samples import store_samples
from ensemblectl.running.local.models import fetch_samples_file
from ensemblectl.util.manifests.files import read_manifest
from ensemblectl.util.messages import note, warn


def reweight_samples(file: Path, before: EnsembleSpec) -> bool:
    """Adapt the samples of `save` to a manifest that was `before`, and return whether it has such samples.

    Raises:
        EnsembleError: A file cannot be read or written.
    """
    spec = read_manifest(file, to_evaluate=True).ensemble.spec
    if spec.verification is None:
        return False
    has_changed = hash_rule(spec) != hash_rule(before)
    if not spec.verification.uri.startswith("file://"):
        if has_changed:
            warn("replicas will not check the new weights or members until you run `ensemblectl verify --write`")
        return False
    samples = _read_saved_samples(before)
    if samples is None:
        return False
    if has_changed:
        note(f"updated the verification samples in {store_samples(file, _apply_rule(samples, spec))}")
    return True


def _read_saved_samples(spec: EnsembleSpec) -> Samples | None:
    """Return the samples if they are from `save`, and the members and the functions are still theirs."""
    assert spec.verification is not None
    try:
        samples = read_samples(fetch_samples_file(spec.verification))
    except EnsembleError:  # `--write` must be able to replace a damaged file
        return None
    provenance = samples.provenance
    if provenance.saved_ensemble is None or provenance.transforms != hash_transforms(spec):
        return None
    return samples if samples.members.items() <= hash_members(spec).items() else None


def _apply_rule(samples: Samples, spec: EnsembleSpec) -> Samples:
    weights = {member.name: member.weight for member in spec.members if not member.shadow}
    return replace(
        samples,
        members={name: digests for name, digests in samples.members.items() if name in weights},
        batches=[_combine_batch(batch, spec, weights) for batch in samples.batches],
        as_trained=tuple(name for name in samples.as_trained if name in weights),
        rule=hash_rule(spec),
        provenance=replace(samples.provenance, transforms=hash_transforms(spec)),
    )


def _combine_batch(batch: SampleBatch, spec: EnsembleSpec, weights: dict[str, float]) -> SampleBatch:
    outputs = {name: tensors for name, tensors in batch.outputs.items() if name in weights}
    if not batch.combined:
        return replace(batch, outputs=outputs)
    values = []
    for tensor in spec.outputs:
        values.append(np.stack([outputs[name][tensor.name] for name in weights]).astype(tensor.numpy))
    results = combine_outputs(spec.outputs, spec.combination, list(weights.values()), values)
    combined = {tensor.name: rows for tensor, rows in zip(spec.outputs, results, strict=True)}
    return replace(batch, outputs=outputs, combined=combined)
