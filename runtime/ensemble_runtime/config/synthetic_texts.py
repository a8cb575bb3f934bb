"""Texts for rows that are made up: to warm up, to measure, and to put load on a server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

_WORDS = np.array(b"the of and to in is it that was for on with as his they at be this from have not but all".split())
_MAX_WORDS = 24


def synthetic_texts(
    shape: Sequence[int], most: int, random: np.random.Generator, examples: Sequence[str] = ()
) -> NDArray[Any]:
    """Texts of at most so many bytes: the examples in turn, or else a few usual words each."""
    if examples:
        return np.resize(np.array([text.encode() for text in examples], f"S{most}"), shape)
    count = int(np.prod(shape))
    texts = [b" ".join(random.choice(_WORDS, random.integers(1, _MAX_WORDS + 1)).tolist())[:most] for _ in range(count)]
    return np.array(texts, f"S{most}").reshape(shape)
