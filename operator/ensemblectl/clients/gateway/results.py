"""Converts outputs into plain values and tables. Detections lose their padding."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import OutputKind, TensorSpec
from ensemblectl.clients.gateway.inference import Arrays, holds_json, is_ragged, join_rows
from ensemblectl.clients.gateway.server import ServedModel

BOX_SCORE = 4
BOX_CLASS = 5
"""The columns of a detection that follow its corners."""


def find_output_spec(name: str, server: ServedModel) -> TensorSpec | None:
    """Return the declaration of an output, which also applies to a member's output `NAME@MEMBER`."""
    return server.outputs.get(name.partition("@")[0])


def is_detection(name: str, server: ServedModel) -> bool:
    """Return whether an output holds boxes."""
    spec = find_output_spec(name, server)
    return spec is not None and spec.kind is OutputKind.DETECTION


def remove_padding(boxes: NDArray[Any]) -> NDArray[Any]:
    """Return the real boxes of one row."""
    kept: NDArray[Any] = boxes[boxes[:, BOX_SCORE] > 0]
    return kept


def get_class_name(index: int, classes: Sequence[str]) -> str:
    """Return the name of a class, or its number if it has none."""
    return classes[index] if 0 <= index < len(classes) else f"class {index}"


def stack_items(name: str, batches: Sequence[NDArray[Any]], server: ServedModel) -> NDArray[Any]:
    """Join the batches of an output. Boxes are padded; other rows that differ in shape become an array of arrays."""
    if is_detection(name, server):
        most = max(batch.shape[1] for batch in batches)
        batches = [np.pad(batch, ((0, 0), (0, most - batch.shape[1]), (0, 0))) for batch in batches]
    return join_rows(name, batches, allows_ragged=True)


def to_lists(outputs: Arrays, server: ServedModel) -> dict[str, Any]:
    """Return each output as nested lists."""
    return {
        name: [remove_padding(row).tolist() for row in values] if is_detection(name, server) else list_rows(values)
        for name, values in outputs.items()
    }


def list_rows(values: NDArray[Any]) -> list[Any]:
    """Return an output as nested lists, also if its rows differ in shape or are JSON."""
    if holds_json(values):
        return list(map(json.loads, values))
    rows: list[Any] = [row.tolist() for row in values] if is_ragged(values) else values.tolist()
    return rows


def to_box_table(outputs: Arrays, server: ServedModel, names: Sequence[str]) -> tuple[Arrays, Sequence[str]]:
    """Return a table with one line for each box of outputs that are all detections, and the row name of each line."""
    stacked = np.stack(list(outputs.values()), axis=1)
    rows, sources, places = np.nonzero(stacked[..., BOX_SCORE] > 0)
    boxes = stacked[rows, sources, places]
    table: dict[str, Any] = {"row": rows} | ({"output": np.array(list(outputs))[sources]} if len(outputs) > 1 else {})
    table |= dict(zip(("x1", "y1", "x2", "y2", "score"), boxes.T, strict=False))
    table["class"] = boxes[:, BOX_CLASS].astype(np.int64)
    if classes := server.classes.get(next(iter(outputs))):
        table["name"] = np.array([get_class_name(index, classes) for index in table["class"]], np.str_)
    return table, [names[row] for row in rows.tolist()] if names else ()
