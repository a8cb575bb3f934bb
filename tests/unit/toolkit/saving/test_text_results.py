"""One long text in a result does not pad the others."""

import tracemalloc

import pandas as pd
import pytest

from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.programs.functions.results.writer import ResultWriter
from ensemble_runtime.programs.transforms.base import InvalidItemError

SPEC = ItemSpec.model_validate({"name": "text", "datatype": "BYTES", "shape": [], "maxBytes": 2**20})
WRITER = ResultWriter([SPEC], FunctionsOptions(inputs=(SPEC,), outputs=(SPEC,)))


@pytest.mark.parametrize("container", [list, tuple, pd.Series])
def test_memory_follows_the_length_of_all_texts(container):
    texts = ["é" * 50_000, *["short"] * 500]
    result = {"text": container(texts)}
    tracemalloc.start()
    try:
        tensors = WRITER.write_batch(result, len(texts))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert tensors["text"].tolist() == [text.encode() for text in texts]
    assert peak_bytes < 10 * 2**20


def test_text_of_one_record_has_its_limit():
    assert WRITER.write_record({"text": "é"}, frozenset())["text"].item() == "é".encode()
    with pytest.raises(InvalidItemError, match="maxBytes"):
        WRITER.write_record({"text": "é" * 2**20}, frozenset())
