"""Adapts `predict` if each record of `data` is a bare list, so that all later steps see records with one key."""

from __future__ import annotations

from functools import partial
from typing import Any

from ensemble_runtime.config.transforms.functions import LIST_KEY
from ensemble_runtime.programs.functions.pickled.adapters import call_with_lists


def is_list_data(data: Any) -> bool:
    """Return whether `data` is a list of lists."""
    return isinstance(data, list | tuple) and len(data) > 0 and all(isinstance(record, list) for record in data)


def adapt_lists(predict: Any, data: Any) -> tuple[Any, Any]:
    """Return `predict` and `data`. The function still gets the lists themselves."""
    return partial(call_with_lists, predict), [{LIST_KEY: record} for record in data]
