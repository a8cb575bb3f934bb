"""`init` limits a column of strings like a category only if it seems to be one, and then names the limit."""

from __future__ import annotations

from pathlib import Path

import pandas as pd
import pytest

from support.tables import ServedTable, init_table

MEMBER = """
class Counter:
    inputs = {"sequence": "String"}
    outputs = {"count": ("FP32", [1])}

    def load(self, context):
        pass

    def predict(self, table):
        return {"count": table["sequence"].str.count("G").to_numpy("f4")}
"""


@pytest.fixture(autouse=True)
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    Path("counter.py").write_text(MEMBER)


def init_counter(sequences: list[str]) -> ServedTable:
    options = ["--allow-code", "--task", "regression"]
    if sequences:
        pd.DataFrame({"sequence": sequences}).to_csv("sample.csv", index=False)
        options += ["--data", "sample.csv"]
    return init_table("counter.py", *options)


@pytest.mark.parametrize("sequences", [["GAT", "GGC", "TA"], []])
def test_own_code_gets_longer_strings_than_those_of_the_sample(sequences: list[str]) -> None:
    served = init_counter(sequences)

    (counts,) = served.predict_members(pd.DataFrame({"sequence": ["GA" * 1000]}))

    assert counts.item() == 1000
    assert served.spec.inputs[0].literal_values is None


def test_limit_of_repeated_strings_is_reported() -> None:
    served = init_counter(["GAT", "TA", "GAT"])

    assert served.spec.inputs[0].max_bytes == 256
    assert "maxBytes" in served.stderr
