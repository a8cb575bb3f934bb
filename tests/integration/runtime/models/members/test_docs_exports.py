"""Each export expression in docs/reference/formats.md produces a valid model file."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from torch.export import Dim

from ensemble_runtime.config import ModelFormat
from ensemble_runtime.models.backends.registry import read_signature
from support.doc_examples import ROOT

TABLE = (ROOT / "docs" / "reference/formats.md").read_text().split("\n\n")[1]
ROWS = re.findall(r"^\| `(\w+)` \| `(\.\w+)` \| (.+) \|$", TABLE, re.MULTILINE)
NOT_RUN = {
    "ONNX": "torch's exporter needs onnxscript, which is none of our tools; test_exporters.py has what it writes"
}
MADE = [
    (kind, suffix, code)
    for kind, suffix, cell in ROWS
    for code in re.findall(r"`(torch\..+?)`", cell)
    if kind not in NOT_RUN
]


@pytest.mark.parametrize(("kind", "suffix", "code"), MADE, ids=lambda part: str(part)[:40])
def test_documented_expression_exports_model(kind: str, suffix: str, code: str, tmp_path: Path) -> None:
    path = str(tmp_path / f"model{suffix}")
    known = {"torch": torch, "Dim": Dim, "model": torch.nn.Linear(4, 3), "example": (torch.zeros(2, 4),), "path": path}
    eval(code, known)
    signature = read_signature(Path(path), ModelFormat(kind))
    assert signature.format is ModelFormat(kind)


def test_every_format_is_documented() -> None:
    listed = {name for row in TABLE.splitlines()[2:] for name in re.findall(r"`(\w+)`", row.split("|")[1])}
    assert listed == {kind.value for kind in ModelFormat} - {"Tokenizer"}  # see docs/lifecycle/import/text.md
    assert {kind for kind, *_ in ROWS} == {kind for kind, *_ in MADE} | NOT_RUN.keys()
