"""Stores records of `data` as the background of explanations."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ensemble_runtime.config.explanation import find_obstacle
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec
from ensemble_runtime.server.explanations.background import choose_background_rows, encode_background
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.reading.sample import encode_sample, take_sample
from ensemblectl.saving.tensors.rules import RuleSetup
from ensemblectl.saving.tensors.signature import Signature
from ensemblectl.saving.writing.folder import BACKGROUND
from ensemblectl.saving.writing.manifest import describe_file


def write_background(
    data: Any, signature: Signature, rule: RuleSetup | None, folder: Path, warnings: list[str]
) -> dict[str, Any]:
    """Write the background file, and return the manifest's field `explanation`.

    Raises:
        SaveError: The ensemble cannot be explained.
    """
    results = signature.results or map(ItemSpec.from_tensor, rule.outputs if rule else ())
    obstacle = find_obstacle(ItemSignature(tuple(signature.record), tuple(results)))
    if obstacle is not None:
        raise SaveError(f"explain: {obstacle}; remove the argument")
    # The sample that `save` runs prefers unusual records, and would distort the base value.
    rows = choose_background_rows(len(data))
    inputs = encode_sample(signature.layout.record, take_sample(data, rows))
    (folder / BACKGROUND).write_bytes(encode_background(signature.record, inputs))
    warnings.append(f"{BACKGROUND} holds {len(rows)} records of `data`; protect it accordingly")
    return {"background": describe_file(folder / BACKGROUND, folder)}
