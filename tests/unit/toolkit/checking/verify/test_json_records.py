"""The records that `verify` sends have the JSON types that a client would send."""

from __future__ import annotations

import json

import numpy as np

from ensemble_runtime.config import ColumnType, Datatype
from ensemblectl.checking.verify.json_records import _build_records
from ensemblectl.clients.gateway.server import TensorMetadata


def test_integer_in_a_tensor_of_floats_is_sent_as_an_integer():
    types = (ColumnType.INTEGER, ColumnType.FLOAT)
    tensor = TensorMetadata("numbers", Datatype.FP64, (2,), columns=("store", "price"), column_types=types)
    records = _build_records([tensor], {"numbers": np.array([[3, 3], [np.nan, 0.5]])})
    assert json.dumps(records) == '[{"store": 3, "price": 3.0}, {"store": null, "price": 0.5}]'
