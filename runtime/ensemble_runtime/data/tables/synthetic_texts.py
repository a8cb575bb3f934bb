"""Synthetic texts for warm-up, profiling and load generation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

_WORDS = np.array(b"the of and to in is it that was for on with as his they at be this from have not but all".split())
_MAX_WORDS = 24


def synthetic_texts(
    shape: Sequence[int], max_bytes: int, random: np.random.Generator, examples: Sequence[str] = ()
) -> NDArray[Any]:
    """Return texts of at most `max_bytes` bytes: the examples in rotation, or else a few common words each."""
    if examples:
        return np.resize(np.array([text.encode() for text in examples], f"S{max_bytes}"), shape)
    count = int(np.prod(shape))
    texts = [
        b" ".join(random.choice(_WORDS, random.integers(1, _MAX_WORDS + 1)).tolist())[:max_bytes] for _ in range(count)
    ]
    return np.array(texts, f"S{max_bytes}").reshape(shape)
