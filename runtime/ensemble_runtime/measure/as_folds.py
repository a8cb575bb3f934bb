"""Measures what a small member costs as one with others of its architecture, by way of copies of itself.

A large one gains nothing by it: what it computes is the same, and one core does what several would do side by side.
On a GPU copies that are no quicker as one model are no fold: there they are side by side as it is.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from typing import Any

from ensemble_runtime.config import Device
from ensemble_runtime.config.fusion import can_gain_from_fusion
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.measure.member_processes import ProfiledMember, ProfilingProcess

logger = logging.getLogger(__name__)

FUSED_COPIES = 4


def measure_fusion_cost(
    subject: ProfiledMember, device: Device, known: Mapping[int, dict[str, Any]]
) -> Iterator[dict[str, Any]]:
    """The records that lack it again, with what each further fold takes of a batch.

    Where that cannot be measured they come as they are: who keeps them need not ask again.

    Args:
        subject: The member.
        device: A set of cores, or a GPU.
        known: The records, by batch size.
    """
    if not known or not can_gain_from_fusion(device.kind, known[min(known)]["seconds"]):
        return
    lacking = {size: record for size, record in sorted(known.items()) if not record.get("furtherSeconds")}
    if not lacking:
        return
    measured = ProfilingProcess(subject, device, copies=FUSED_COPIES)
    try:
        measured.loaded()
        for size in list(lacking):
            found = measured.look(size)
            # Copies as one take what one takes, and a further part for each of the others.
            further = (FUSED_COPIES * found["seconds"] / found["apartSeconds"] - 1) / (FUSED_COPIES - 1)
            record = lacking.pop(size)
            yield record | {"furtherSeconds": min(1.0, max(0.01, further)) * record["seconds"]}
    except EnsembleError as error:
        logger.info("not measured as folds: %s", error)
        yield from lacking.values()
    finally:
        measured.end()
