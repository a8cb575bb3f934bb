"""Which changes of the request signature break clients."""

from __future__ import annotations

from typing import Any

import pytest

from ensemble_operator.api.signature import list_breaking_changes
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec


def declare(**changes: Any) -> tuple[ItemSpec, ...]:
    fields = {"name": "x", "datatype": "FP32", "shape": [-1, 2], "mediaTypes": ["image/png"]}
    return (ItemSpec.model_validate(fields | changes),)


SERVED = ItemSignature(declare(), declare())


@pytest.mark.parametrize(
    "change", [{"name": "z"}, {"datatype": "FP64"}, {"shape": [4, 2]}, {"shape": [-1]}, {"mediaTypes": ["image/jpeg"]}]
)
def test_changed_input_or_output_breaks_clients(change: dict[str, Any]) -> None:
    (of_input,) = list_breaking_changes(SERVED, ItemSignature(declare(**change), declare()))
    (of_output,) = list_breaking_changes(SERVED, ItemSignature(declare(), declare(**change)))
    assert "input" in of_input and "output 'x'" in of_output


def test_wider_input_and_further_output_break_no_client() -> None:
    inputs = declare(shape=[-1, -1], mediaTypes=["image/jpeg", "image/png"])
    assert not list(list_breaking_changes(SERVED, ItemSignature(inputs, declare() + declare(name="z"))))
