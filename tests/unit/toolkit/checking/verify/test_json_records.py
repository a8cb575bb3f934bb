"""The records that `verify` sends have the JSON types that a client would send."""

from __future__ import annotations

import json

from ensemble_runtime.config import ColumnType, Datatype
from ensemblectl.checking.verify.json_records import _build_records
from ensemblectl.checking.verify.rows import RowSource, select_rows
from ensemblectl.clients.gateway.server import ServedModel, TensorMetadata
from ensemblectl.data.inputs import DataOptions


def test_integer_in_a_tensor_of_floats_is_sent_as_an_integer(tmp_path):
    text = '[{"store": 3, "price": 3.0}, {"store": null, "price": 0.5}]'
    (tmp_path / "rows.json").write_text(text)
    types = (ColumnType.FLOAT, ColumnType.FLOAT)
    tensor = TensorMetadata("numbers", Datatype.FP64, (2,), columns=("store", "price"), column_types=types)
    server = ServedModel("", "saved", (tensor,), 64, None)
    rows = select_rows(RowSource(tmp_path / "rows.json", DataOptions(), 10), server)
    assert json.dumps(_build_records([tensor], rows.inputs, rows.integer_columns)) == text
