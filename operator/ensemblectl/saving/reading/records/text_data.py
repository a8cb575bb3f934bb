"""Adapts the arguments of `save` if `data` is a list of strings, so that all later steps see records with one key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.programs.functions.pickled.adapters import TEXT_KEY, TextFunction, list_texts
from ensemblectl.saving.reading.records.polars_data import has_function


def is_text_data(data: Any) -> bool:
    """Return whether `data` is a list, an array or a Series of strings."""
    is_sequence = isinstance(data, list | tuple | pandas.Series) or (isinstance(data, np.ndarray) and data.ndim == 1)
    return is_sequence and len(data) > 0 and all(isinstance(text, str) for text in data)


def adapt_texts(members: Any, last_function: Any, data: Any) -> tuple[Any, Any, Any]:
    """Return `members`, the last function and `data`. The functions still get the strings themselves."""
    if not is_text_data(data) or not isinstance(members, Mapping):
        return members, last_function, data
    adapted = dict(members)
    for name, entry in members.items():
        if has_function(entry):
            adapted[name] = (entry[0], TextFunction(entry[1]))
        elif not isinstance(entry, tuple | list):
            adapted[name] = (entry, TextFunction(list_texts))
    if callable(last_function):
        last_function = TextFunction(last_function)
    return adapted, last_function, [{TEXT_KEY: str(text)} for text in data]
