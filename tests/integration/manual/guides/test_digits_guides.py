"""The guides that use the digits ensemble."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pytest

from support.manual.editing import apply_listing, read_listing
from support.manual.pages import Page
from support.manual.reader import Reader, find_output

pytestmark = pytest.mark.timeout(1800)


def write_linear_network(folder: Path, size: int) -> None:
    """Write an image model whose file does not reveal what its outputs mean."""
    model = onnx.parser.parse_model(f"""
        <ir_version: 9, opset_import: ["": 17]>
        net (float[rows, 3, {size}, {size}] pixels) => (float[rows, 3] scores) {{
            weights = Constant<value = float[3, 3] {{4, -2, 1, -3, 5, -4, 2, -6, 1}}>()
            means = ReduceMean<axes = [2, 3], keepdims = 0>(pixels)
            scores = MatMul(means, weights)
        }}""")
    folder.mkdir()
    onnx.save(model, folder / "model.onnx")


@pytest.mark.extended
def test_generate_a_manifest(digits: Reader) -> None:
    write_linear_network(digits.folder / "nets", 8)

    outputs = digits.follow(Page("docs/lifecycle/import/generate-a-manifest.md"))

    assert "guess" in find_output(outputs, "nets/ >")
    assert "MultiLabel" in find_output(outputs, "grep")


@pytest.mark.slow
def test_write_a_manifest(digits: Reader) -> None:
    page = Page("docs/lifecycle/import/write-a-manifest.md")
    (digits.folder / "ensemble.yaml").write_text(read_listing(page, "InferenceEnsemble"))

    assert "2 of 2" in digits.type(page.find("verify"))
    digits.type(page.find("sed"))
    assert "wieght" in digits.type(page.find("plan typo.yaml"), exit_code=65)


@pytest.mark.slow
def test_evaluate(digits: Reader) -> None:
    page = Page("docs/lifecycle/verify/evaluate.md")

    assert "Pareto" in digits.type(page.find("--html"))
    assert "<svg" in (digits.folder / "report.html").read_text()
    digits.type(page.find("logLoss"), keep=r"^The weights.*\n.*|^wrote")
    assert "weight:" in (digits.folder / "ensemble.yaml").read_text()


@pytest.mark.slow
def test_optimize(digits: Reader) -> None:
    page = Page("docs/lifecycle/optimize/optimize.md")

    outputs = digits.follow(page, keep={"ensemblectl optimize": r"\A[\s\S]*?(?=^Members)|^A row agrees[\s\S]*"})

    assert "chosen" in find_output(outputs, "optimize")


@pytest.mark.slow
def test_cascades(digits: Reader) -> None:
    page = Page("docs/lifecycle/optimize/cascades.md")
    apply_listing(digits, page, "sameAnswer")

    outputs = digits.follow(page, keep={"--agreement": r"^A cascade with.*\n.*|^wrote"})

    assert "agreement: 0.98" in find_output(outputs, "sed")


@pytest.mark.slow
def test_tune_performance(digits: Reader) -> None:
    page = Page("docs/lifecycle/optimize/tune-performance.md")

    digits.type(page.find("ensemblectl profile"), keep=r"\A[\s\S]*^ deep-mlp .*")
    digits.type(page.find("ensemblectl up"))
    digits.type(page.find("ensemblectl bench"))
    digits.stop()
    apply_listing(digits, page, "p99Ms")
    assert "bottleneck" in digits.type(page.find("ensemblectl plan"), keep=r"^predicted:[\s\S]*^goodput:.*")


@pytest.mark.slow
def test_single_machine(digits: Reader) -> None:
    outputs = digits.follow(Page("docs/lifecycle/serve/operations.md"))

    assert "provisional" in find_output(outputs, "ensemblectl up")


@pytest.mark.slow
def test_shadow(digits: Reader) -> None:
    page = Page("docs/lifecycle/retrain/shadow.md")
    apply_listing(digits, page, "shadow: true")

    assert 'member="qda"' in find_output(digits.follow(page), "/metrics")


@pytest.mark.slow
def test_triton_client(served_digits: Reader) -> None:
    page = Page("docs/lifecycle/serve/send-requests.md")
    first_digit = np.load(served_digits.folder / "held-out.npz")["digit"][0]

    assert served_digits.type(page.find("tritonclient.http")).startswith(f"[{first_digit} ")
