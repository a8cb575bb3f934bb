"""The inputs in a prediction log become those of another ensemble."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa

from ensemble_runtime.config.transforms.base import ItemSpec
from ensemblectl.clients.gateway.server import describe_model
from ensemblectl.data.prediction_log import convert_logged_inputs, find_rows_with_inputs
from support.sample_plans import make_ensemble


def make_table_input(name: str, datatype: str, **types: str) -> dict[str, Any]:
    columns = {"columns": list(types), "columnTypes": list(types.values())}
    return {"name": name, "datatype": datatype, "shape": [len(types)], **columns}


def test_typed_columns_are_matched_by_name_across_inputs() -> None:
    logged = [
        make_table_input("numbers", "FP64", age="Float", shop="Integer", active="Boolean"),
        make_table_input("texts", "BYTES", city="String", plan="String"),
    ]
    wanted = [
        make_table_input("numbers", "FP64", active="Boolean", age="Float"),
        make_table_input("texts", "BYTES", shop="Category", city="String"),
    ]
    table = pa.table({"input_numbers": [[28.5, 7, 1], [np.nan, 8, 0]], "input_texts": [["Oslo", "a"], ["", "b"]]})
    server = describe_model("new", make_ensemble(inputs=wanted).spec)

    inputs = convert_logged_inputs(table, [ItemSpec.model_validate(spec) for spec in logged], server)

    np.testing.assert_array_equal(inputs["numbers"], [[1, 28.5], [0, np.nan]])
    assert inputs["texts"].tolist() == [["7", "Oslo"], ["8", ""]]


def test_sequences_keep_their_lengths() -> None:
    spec = make_ensemble(inputs=[{"name": "tokens", "datatype": "INT64", "shape": [-1]}]).spec
    table = pa.table({"input_tokens": [[1, 2, 3], [4]]})

    inputs = convert_logged_inputs(table, spec.request_signature.inputs, describe_model("new", spec))

    assert [row.tolist() for row in inputs["tokens"]] == [[1, 2, 3], [4]]


def test_files_are_sent_again_unless_the_log_has_only_their_digest() -> None:
    images = [{"name": "x", "datatype": "FP32", "shape": [3, 32, 32]}]
    spec = make_ensemble(inputs=images, transforms=[{"type": "Photo", "options": {"pixels": "0-1"}}]).spec
    specs = spec.request_signature.inputs
    name = specs[0].name
    table = pa.table({f"file_input_{name}": [b"first", None, b"third"], f"input_{name}": pa.nulls(3)})

    has_inputs = find_rows_with_inputs(table, specs)
    inputs = convert_logged_inputs(table.filter(has_inputs), specs, describe_model("new", spec))

    assert has_inputs.tolist() == [True, False, True]
    assert inputs[name].tolist() == [b"first", b"third"]
