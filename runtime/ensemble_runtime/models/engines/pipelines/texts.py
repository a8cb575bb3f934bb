"""The kernel of the count and TF-IDF vectorizers. The words still come from the library's analyzer."""

from __future__ import annotations

from collections import Counter
from typing import Any

import numpy as np
import pandas
from sklearn.utils import sparsefuncs_fast

from ensemble_runtime.models.engines.base import UnsupportedBatchError


class Vectorizer:
    """Builds one sparse matrix, where the library builds and validates several."""

    def __init__(self, vectorizer: Any) -> None:
        has_user_code = any(map(callable, (vectorizer.analyzer, vectorizer.preprocessor, vectorizer.tokenizer)))
        if vectorizer.input != "content" or has_user_code:  # a check would run it twice
            raise UnsupportedBatchError("it reads files, or calls a function")
        example = vectorizer.transform([""])
        self._sparse_class = type(example)
        self._dtype = example.dtype
        self._analyze = vectorizer.build_analyzer()
        self._vocabulary = vectorizer.vocabulary_
        self._is_binary = vectorizer.binary

        weighting = getattr(vectorizer, "_tfidf", None)
        self._is_sublinear = getattr(weighting, "sublinear_tf", False)
        self._weights = getattr(weighting, "idf_", None)
        norm = getattr(weighting, "norm", None)
        self._normalize = None if norm is None else getattr(sparsefuncs_fast, f"inplace_csr_row_normalize_{norm}")

    def __call__(self, texts: Any) -> Any:
        columns: list[int] = []
        counts: list[int] = []
        row_starts = [0]
        for text in _list_texts(texts):
            counter = Counter(map(self._vocabulary.get, self._analyze(text)))
            del counter[None]
            known = sorted(counter)
            columns += known
            counts += map(counter.__getitem__, known)
            row_starts.append(len(columns))

        indices = np.array(columns, np.int32)
        values = np.ones(len(counts), self._dtype) if self._is_binary else np.array(counts, self._dtype)
        if self._is_sublinear:
            values = np.log(values) + 1.0
        if self._weights is not None:
            values *= self._weights[indices]
        shape = len(row_starts) - 1, len(self._vocabulary)
        matrix = self._sparse_class((values, indices, np.array(row_starts, np.int32)), shape)
        if self._normalize is not None:
            self._normalize(matrix)
        return matrix


def _list_texts(texts: Any) -> list[str]:
    """Only the library may consume an iterator."""
    is_sequence = type(texts) in (list, tuple, np.ndarray, pandas.Series)
    listed = list(texts) if is_sequence else []
    if not listed or not all(isinstance(text, str) for text in listed):
        raise UnsupportedBatchError("the input is not a sequence of texts")
    return listed
