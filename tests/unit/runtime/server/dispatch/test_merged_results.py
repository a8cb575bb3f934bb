"""Each request of a merged job gets its own rows of the result."""

import numpy as np
import pytest

from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec
from ensemble_runtime.server.dispatch.transforms.batching import copy_share
from ensemble_runtime.server.dispatch.transforms.leases import ItemFormat, ItemLease, TaskResult

REQUESTS = [[10, 11], [20], [30, 31, 32]]


def make_lease(values: list[int]) -> ItemLease:
    spec = ItemSpec(name="x", datatype="FP32", shape=(3,))
    item_format = ItemFormat(ItemSignature((spec,), (spec,)), is_batched=True, task_items=8)
    rows = np.repeat(np.float32(values), 3)
    return ItemLease(item_format, len(values), [(3,)], [rows.view(np.uint8)], rows.nbytes)


@pytest.mark.parametrize(("index", "first", "unknown"), [(0, 0, [1]), (1, 2, []), (2, 3, [0, 2])])
def test_request_gets_its_own_rows(index: int, first: int, unknown: list[int]) -> None:
    leases = [make_lease(values) for values in REQUESTS]
    merged = ItemLease.merge(leases)
    values = np.frombuffer(merged.input(0), np.float32)[::3]
    merged.results[0] = TaskResult({"y": values}, {"a": {"y": values}}, {"variance": values})
    merged.unknown_categories = {"a": {"city": [1, 3, 5]}}

    copy_share(merged, first, leases[index])

    result = leases[index].results[0]
    assert result.outputs["y"].tolist() == REQUESTS[index]
    assert result.member_outputs["a"]["y"].tolist() == REQUESTS[index]
    assert result.disagreement["variance"].tolist() == REQUESTS[index]
    assert leases[index].unknown_categories == ({"a": {"city": unknown}} if unknown else {})
