"""Checks the combination rule on the members' stored outputs."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from ensemble_runtime.checks import tolerances
from ensemble_runtime.checks.member_outputs import Row, describe_mismatch, split_rows
from ensemble_runtime.checks.samples import SampleBatch, Samples
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.errors import VerificationError
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.verification.digests import hash_rule

logger = logging.getLogger(__name__)

Combine = Callable[[Sequence[Sequence[Array]]], Sequence[Array]]
"""Returns the combined outputs of some rows, given `values[output][member]`."""

_REMEDY = "use the packages that wrote the samples, or run `ensemblectl verify --write` again"


def check_rule(combine: Combine, config: RuntimeConfig, samples: Samples, model_sha256: str | None) -> None:
    """Check the loaded rule of a version. `model_sha256` is the digest of `combination.model`.

    Raises:
        VerificationError: It fails, or returns other outputs than the stored ones.
    """
    batches = [batch for batch in samples.batches if batch.combined]
    if samples.rule is None or not batches:
        logger.info("the rule is unverified: the samples file has no combined outputs")
        return
    if samples.rule != hash_rule(config, model_sha256):
        logger.warning("the rule is unverified: it or the weights have changed since the samples")
        return
    mismatch = _find_mismatch(combine, config, batches)
    if mismatch is not None:
        step = f"the rule {config.combination.rule}"
        raise VerificationError(f"{step} does not match the samples of `verification`: {mismatch}; {_REMEDY}")
    logger.info("the rule reproduces the samples of `verification` in %d rows", sum(batch.rows for batch in batches))


def _find_mismatch(combine: Combine, config: RuntimeConfig, batches: Sequence[SampleBatch]) -> str | None:
    expected: list[Row] = []
    actual: list[Row] = []
    for batch in batches:
        try:
            expected += split_rows([batch.combined[spec.name] for spec in config.outputs])
            actual += split_rows(combine(_list_member_values(config, batch)))
        except Exception as error:  # a stacking model or a plug-in may raise anything
            return f"it fails with {summarize_error(error)}"
    return describe_mismatch(config.combined_outputs, expected, actual, tolerances.FP32)


def _list_member_values(config: RuntimeConfig, batch: SampleBatch) -> list[list[Array]]:
    names = [config.members[index].name for index in config.combined_members]
    values = []
    for spec in config.outputs:
        values.append([batch.outputs[name][spec.name].astype(spec.numpy) for name in names])
    return values
