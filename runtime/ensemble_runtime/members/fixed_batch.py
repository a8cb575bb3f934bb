"""ONNX models that were exported for one number of rows: served with any, as fast as their graph allows."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.config import Device, Member, TensorSpec
from ensemble_runtime.members.batches import FixedBatchModel
from ensemble_runtime.members.checks import is_out_of_memory, random_rows, relative_difference
from ensemble_runtime.members.model import Model
from ensemble_runtime.members.onnx_graph import make_batch_dynamic, read_graph
from ensemble_runtime.members.onnx_model import OnnxModel

logger = logging.getLogger(__name__)

_LoadArguments = tuple[Member, Path, tuple[TensorSpec, ...], tuple[TensorSpec, ...], Device]
"""What the model was loaded from."""

_PROBE_LENGTH = 8
_TOLERANCE = 1e-3


def with_dynamic_batch(model: OnnxModel, given: _LoadArguments) -> Model:
    """The model with a variable first axis, if it answers then as it did; otherwise in batches of its own size."""
    assert model.fixed_batch is not None
    size = model.fixed_batch
    steady = FixedBatchModel(model, size)
    member = given[0].name
    try:
        graph = read_graph(given[1])
        make_batch_dynamic(graph, size)
        freed = OnnxModel(*given, any_batch=True, changed=graph)
        if _outputs_match(steady, freed, given[2], size):
            return freed
    except Exception as error:  # its operators or their constants hold on to the size
        if is_out_of_memory(error):
            raise
    logger.warning(
        "member '%s' was exported for batches of %d and is computed so; export it with a variable first axis",
        member,
        size,
    )
    return steady


def _outputs_match(steady: Model, freed: Model, inputs: Sequence[TensorSpec], size: int) -> bool:
    """Whether both answer alike for fewer and for more rows than the model was exported for."""
    random = np.random.default_rng(0)
    for rows in (1, size + 1, 2 * size + 1):
        batch = [random_rows(spec, rows, _PROBE_LENGTH, random) for spec in inputs]
        if relative_difference(steady.predict(batch), freed.predict(batch)) > _TOLERANCE:
            return False
    return True
