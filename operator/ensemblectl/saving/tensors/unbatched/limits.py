"""The sizes that an ensemble with unbatched members allows. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.programs.functions.layout import EnsembleLayout
from ensemblectl.saving.reading.sample import UNLIMITED


def allow_any_count(result: ItemSpec) -> ItemSpec:
    """Let a result have any number of entries. A detector may have found equally many in every record of the sample."""
    has_classes = result.kind is not None
    if not result.shape or has_classes or result.encoding is not None:
        return result
    has_batch_axis = result.shape[0] == 1 and len(result.shape) > 1
    variable = (-1, -1) if has_batch_axis else (-1,)
    return result.model_copy(update={"shape": (*variable, *result.shape[len(variable) :]), "max_length": UNLIMITED})


def list_serialized_tensors(layout: EnsembleLayout) -> set[str]:
    """Return the inputs and the outputs that hold serialized values."""
    names: set[str] = set()
    for member in layout.members:
        for value in (member.arguments, member.output):
            names.update(value.tensors if value.is_serialized else ())
    return names


def describe_serialized_limits(layout: EnsembleLayout, side: str, specs: Sequence[TensorSpec]) -> list[str]:
    """Return a warning with the limits of the serialized ones among the `inputs` or the `outputs`, if there are any."""
    names = list_serialized_tensors(layout)
    limits = [f"{spec.row_bytes / 2**20:g} MiB in {spec.name}" for spec in specs if spec.name in names]
    return [f"{side}: a record may need up to {', '.join(limits)}; see `maxLength`"] if limits else []
