"""Adds to the prediction log what the tensors of saved functions do not hold. Pure."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.json_values import decode_file
from ensemble_runtime.data.tables.sent_records import view_record
from ensemble_runtime.programs.transforms.base import Tensors
from ensemble_runtime.programs.transforms.validation import has_shape
from ensemble_runtime.programs.transforms.worker_interface import WHOLE_RESULT, join_whole_result

RECORD_COLUMN = "json_record"
RESULT_COLUMN = "json_result"
RECORD_SPEC = ItemSpec.model_construct(name="#record", datatype=Datatype.BYTES, shape=())
RESULT_SPEC = ItemSpec.model_construct(name=WHOLE_RESULT, datatype=Datatype.BYTES, shape=())


def view_inputs(record: Mapping[str, Any], specs: Sequence[ItemSpec]) -> Tensors:
    """Return a sent record as JSON, and as the inputs that can hold its values."""
    files = {spec.name for spec in specs if spec.is_file}
    values = {key: value for key, value in record.items() if key not in files}
    inputs = {RECORD_SPEC.name: np.array(json.dumps(values).encode(), object)}
    for spec in specs:
        if spec.columns:
            inputs[spec.name] = view_record(spec, record)
        elif spec.is_file:
            with suppress(KeyError, ValueError):
                inputs[spec.name] = np.frombuffer(decode_file(spec.name, record[spec.name]).content, np.uint8)
        elif spec.name in record and not spec.text:
            with suppress(TypeError, ValueError, OverflowError):
                array = np.array(record[spec.name], spec.numpy)
                if has_shape(array.shape, spec):
                    inputs[spec.name] = array
    return inputs


def view_results(outputs: Tensors) -> Tensors:
    """Return the outputs of a task, or its whole results as JSON."""
    if WHOLE_RESULT not in outputs:
        return outputs
    results = outputs[WHOLE_RESULT]
    return {WHOLE_RESULT: np.fromiter(map(join_whole_result, results.flat), object).reshape(results.shape)}
