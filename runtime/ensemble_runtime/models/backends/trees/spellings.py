"""Finds the string that stood for a category in training.

Users convert categories with `astype(str)`, whose result depends on the dtype: the code 110 becomes "110.0" if its
column has a gap. A request has lost that dtype, since CSV, JSON and Parquet each spell a value in their own way.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from itertools import chain

FindKnown = Callable[[Sequence[str]], Collection[str]]
"""Returns those of some strings that a model knows as categories of one feature."""

_OTHER_SPELLINGS = {
    "": ("nan", "<NA>", "None"),
    "true": ("True", "true", "TRUE", "1", "1.0"),
    "false": ("False", "false", "FALSE", "0", "0.0"),
}
_INTEGER = re.compile(r"(-?(?:0|[1-9][0-9]*))(\.0)?")
"""A number with leading zeros was a string in training, and so has only one spelling."""
_DECIMAL = re.compile(r"-?(0|[1-9][0-9]*)\.[0-9]+")
_MAX_CACHED_VALUES = 65_536


def list_spellings(text: str, *, is_string: bool) -> tuple[str, ...]:
    """Return a text, followed by the strings that Python may have made of its value. The empty text is null.

    Args:
        is_string: Whether the column holds strings, among which 7.10 is not 7.1.
    """
    integer = _INTEGER.fullmatch(text)
    if integer is not None:
        return text, integer[1], f"{integer[1]}.0"
    if not is_string and _DECIMAL.fullmatch(text):
        return text, repr(float(text)), repr(float(text)).removesuffix(".0")
    return text, *_OTHER_SPELLINGS.get(text.lower(), ())


class HashedSpellings:
    """Asks models that store only hashes which spelling of a value they know, once for each value."""

    def __init__(self, models: Sequence[FindKnown], guess: Callable[[str], str], *, is_string: bool) -> None:
        """`models` all receive the results, and `guess` spells a value that none of them knows."""
        self._models = models
        self._guess = guess
        self._is_string = is_string
        self._cache: dict[str, str] = {}

    def spell(self, texts: Sequence[str]) -> list[str]:
        """Return each text as the models know it.

        Raises:
            ValueError: The models know a value by different spellings, so they cannot share an encoder.
        """
        if len(self._cache) > _MAX_CACHED_VALUES:
            self._cache.clear()
        new_texts = set(texts).difference(self._cache)
        if new_texts:
            self._look_up(new_texts)
        return [self._cache[text] for text in texts]

    def _look_up(self, texts: Collection[str]) -> None:
        candidates = {text: list_spellings(text, is_string=self._is_string) for text in texts}
        ambiguous = (spellings for spellings in candidates.values() if len(spellings) > 1)
        probes = sorted(set(chain.from_iterable(ambiguous)))
        known_by_model = [find_known(probes) for find_known in self._models] if probes else []
        for text, spellings in candidates.items():
            choices = set()
            for known in known_by_model:
                choices.update([spelling for spelling in spellings if spelling in known][:1])
            if len(choices) > 1:
                raise ValueError("the members were trained on different spellings of a category")
            self._cache[text] = choices.pop() if choices else self._guess(text)
