"""Writes the masks of a served nnU-Net ensemble, and compares masks."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.integrations.nnunet.options import PLANS, NnUNetOptions
from ensemble_runtime.integrations.nnunet.schema import MASK
from ensemblectl.clients.gateway.inference import InferenceResult, RequestSender
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.data.file_layout import Item
from ensemblectl.data.items import to_file_inputs
from ensemblectl.integrations.nnunet.commands import COMPARE_MASKS, MaskComparison, MaskComparisonRequest
from ensemblectl.running.local.models import fetch_transform_file
from ensemblectl.running.predict.run import show_row_progress


@dataclass(frozen=True)
class Masks:
    """The masks that one variant has written."""

    files: dict[str, Path]
    """By case."""
    seconds_per_case: float
    """The mean time from sending a scan to receiving its mask."""


def fetch_plans(spec: EnsembleSpec) -> Path:
    """Return the local path of the NnUNet transform's file, after its digest has been checked."""
    assert spec.transforms is not None
    return fetch_transform_file(spec.transforms[0], PLANS)


def get_file_ending(spec: EnsembleSpec) -> str:
    """Return the ending of the masks that an nnU-Net ensemble returns."""
    assert spec.transforms is not None
    options = spec.transforms[0].parse_options()
    assert isinstance(options, NnUNetOptions)
    return options.file_ending


def write_masks(
    server: ServedModel, cases: Sequence[Item], folder: Path, ending: str, *, names_bad_case: bool = True
) -> Masks:
    """Request one case's mask after the other, and write them into a new folder.

    Raises:
        EnsembleError: A case cannot be read, or the server rejects it. Without `names_bad_case`, that is the
            server's own error, after which `verify` goes on with the other cases.
    """
    folder.mkdir()
    files = {case.name: folder / f"{index}{ending}" for index, case in enumerate(cases)}

    def save_mask(case: Item, _: int, result: InferenceResult) -> None:
        files[case.name].write_bytes(result.outputs[MASK][0])

    def reject_case(case: Item, _: int, reason: str) -> None:
        raise DataError(f"--data: {case.name}: {reason}")

    started = time.monotonic()
    with show_row_progress() as on_progress:
        sender = RequestSender(server, to_file_inputs(cases, server), {}, [MASK], on_progress)
        for index, case in enumerate(cases):
            on_rejection = partial(reject_case, case) if names_bad_case else None
            sender.send([slice(index, index + 1)], partial(save_mask, case), on_rejection)
    return Masks(files, (time.monotonic() - started) / len(cases))


def compare_masks(
    plans: Path, pairs: Sequence[tuple[Mapping[str, Path], Mapping[str, Path]]]
) -> list[dict[str, MaskComparison]]:
    """Return the comparisons by case, for each pair of reference masks and served masks.

    All pairs go to one process, because it takes seconds to import nnU-Net.
    """
    files = tuple((references[case], masks[case]) for references, masks in pairs for case in masks)
    request = MaskComparisonRequest(model=plans, pairs=files)
    records = iter(list(run_runtime_command(COMPARE_MASKS, request)))
    return [{case: next(records) for case in masks} for _, masks in pairs]
