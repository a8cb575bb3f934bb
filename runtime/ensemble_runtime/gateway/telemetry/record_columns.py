"""Adds to the prediction log what the tensors of saved functions do not hold. Pure."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.tables.sent_records import SENT_RECORD, unpack_record, view_record
from ensemble_runtime.transforms.base import Tensors
from ensemble_runtime.transforms.checks import has_shape
from ensemble_runtime.transforms.records import WHOLE_RESULT, join_whole_result

RECORD_COLUMN = "json_record"
RESULT_COLUMN = "json_result"
RECORD_SPEC = ItemSpec.model_construct(name=SENT_RECORD, datatype=Datatype.BYTES, shape=())
RESULT_SPEC = ItemSpec.model_construct(name=WHOLE_RESULT, datatype=Datatype.BYTES, shape=())


def view_inputs(item: Tensors, specs: Sequence[ItemSpec]) -> Tensors:
    """Return an item with its sent record as JSON, and as the inputs that can hold its values."""
    if SENT_RECORD not in item:
        return item
    record = unpack_record(item[SENT_RECORD])
    inputs = {**item, SENT_RECORD: np.array(json.dumps(record).encode(), object)}
    for spec in specs:
        if spec.columns:
            inputs[spec.name] = view_record(spec, record)
        elif spec.name in record and not spec.text:
            with suppress(TypeError, ValueError, OverflowError):
                values = np.array(record[spec.name], spec.numpy)
                if has_shape(values.shape, spec):
                    inputs[spec.name] = values
    return inputs


def view_results(outputs: Tensors) -> Tensors:
    """Return the outputs of a task, or its whole results as JSON."""
    if WHOLE_RESULT not in outputs:
        return outputs
    results = outputs[WHOLE_RESULT]
    return {WHOLE_RESULT: np.fromiter(map(join_whole_result, results.flat), object).reshape(results.shape)}
