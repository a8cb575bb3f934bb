"""Keeps a record without rows, such as a photo without faces, from costing a network its export and its batches."""

from __future__ import annotations

from dataclasses import replace

from ensemble_runtime.programs.functions.structures import pad_rows, to_array
from ensemblectl.saving.running.plain import Flat, PlainEnsemble, Run


def pad_empty_run(plain: PlainEnsemble, run: Run) -> Run:
    """Return a run as a server computes it: a network without rows gets one of zeros, whose output is discarded.

    The run itself is returned if it has no such member, or if the padding would not reproduce it.
    """
    models = [model for model in plain.definition.models if run.arguments[model.function].is_empty]
    can_be_padded = all(model.is_network and run.outputs[model.name].is_empty for model in models)
    if not models or not can_be_padded or plain.definition.combine is None:
        return run

    def pad() -> Run:
        arguments = [_add_zero_row(flat) if flat.is_empty else flat for flat in run.arguments]
        outputs = {model.name: plain.predict(model, arguments[model.function]) for model in models}
        return replace(run, arguments=arguments, outputs={**run.outputs, **outputs})

    return plain.prober.attempt(pad) or run


def _add_zero_row(flat: Flat) -> Flat:
    return Flat(flat.structure, [pad_rows(to_array(leaf), 1) for leaf in flat.leaves])
