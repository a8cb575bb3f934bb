"""The manual builds, its search finds each feature, and its generated and quoted parts match the source."""

from __future__ import annotations

import ast
import functools
import json
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from support.doc_examples import ROOT

DOCS = ROOT / "docs"
SOURCES = [*ROOT.glob("operator/ensemble_operator/**/*.py"), *ROOT.glob("runtime/ensemble_runtime/**/*.py")]
FEATURES = """
    dynamic batching, backpressure, throughput, latency, quorum, early exit, cascade, shadow, canary, A/B, preprocess,
    API key, authentication, TLS, CORS, RBAC, rate limit, NetworkPolicy, HPA, autoscal, leader election, zero-downtime,
    rolling update, rollback, graceful, liveness, readiness, preemption, PriorityClass, Ingress, Gateway API, GitOps,
    Argo CD, air-gap, Karpenter, Kueue, MIG, DRA, web UI, gRPC, Open Inference Protocol, KServe, Triton, perf_analyzer,
    Prometheus, Grafana, OpenTelemetry, ONNX, TorchScript, PyTorch, scikit-learn, XGBoost, LightGBM, TensorRT, OpenVINO,
    Hugging Face, S3, PVC, multi-label, regression, quantile, segmentation, detection, embedding, uncertainty,
    MC dropout, stacking, soft vote, plug-in, exit code, tutorial, troubleshoot, SBOM
"""
"""The names that people search for. For a feature that the product lacks, a page must say so."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    result = build_site(ROOT, folder)
    assert result.returncode == 0, result.stderr
    return folder


def build_site(project: Path, folder: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "mkdocs", "build", "--site-dir", folder]
    return subprocess.run(command, cwd=project, capture_output=True, text=True)


def test_site_builds_in_strict_mode(site: Path) -> None:
    assert len(list(site.rglob("index.html"))) == len(list(DOCS.rglob("*.md")))


def test_build_fails_on_unlisted_page_and_broken_anchor(tmp_path: Path) -> None:
    config = yaml.safe_load((ROOT / "mkdocs.yml").read_text()) | {"nav": ["index.md"], "theme": "mkdocs"}
    (tmp_path / "mkdocs.yml").write_text(yaml.safe_dump(config))
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "index.md").write_text("[link](index.md#absent)\n")
    (tmp_path / "docs" / "unlisted.md").write_text("# Unlisted\n")
    result = build_site(tmp_path, tmp_path / "site")
    assert result.returncode == 1 and "Aborted with 2 warnings" in result.stdout + result.stderr


def test_search_finds_each_feature_by_its_usual_name(site: Path) -> None:
    """The home page does not count, because it only lists the features."""
    entries = json.loads((site / "search" / "search_index.json").read_text())["docs"]
    text = " ".join(f"{one['title']} {one['text']}" for one in entries if one["location"].partition("#")[0])
    text = " ".join(text.split())
    names = [name.strip() for name in FEATURES.split(",")]
    assert not [name for name in names if not re.search(rf"\b{name}", text, 0 if name.isupper() else re.IGNORECASE)]


def test_home_page_links_to_every_page() -> None:
    """Readers of the plain Markdown have no other navigation."""
    linked = set(re.findall(r"\]\(([^)#]+\.md)", (DOCS / "index.md").read_text()))
    assert not {str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md")} - linked - {"index.md"}


def test_generated_pages_are_up_to_date() -> None:
    pages = runpy.run_path(str(ROOT / "tools" / "reference.py"))["render_pages"]()
    assert not [page.name for page, text in pages.items() if page.read_text() != text], "run `make reference`"


def test_every_helm_value_has_a_description() -> None:
    assert not re.findall(r"^\| (`.+?`) \|.*\|  \|$", (DOCS / "reference" / "helm-values.md").read_text(), re.M)


def test_cli_reference_lists_every_exit_code() -> None:
    defined = {code for file in SOURCES for code in re.findall(r"^    exit_code = (\d+)$", file.read_text(), re.M)}
    listed = set(re.findall(r"^\| (\d+) \|", (DOCS / "reference" / "cli.md").read_text(), re.M))
    assert listed == defined | {"0", "2", "3", "130", "143"}


def test_quoted_messages_occur_in_the_source() -> None:
    """Code spans in the guide's third-level headings are quotations, in which `...` stands for variable text."""
    headings = re.findall(r"^### (.+)$", (DOCS / "how-to" / "troubleshooting.md").read_text(), re.M)
    quotes = [quote for heading in headings for quote in re.findall(r"`([^`]+)`", heading)]
    sources = [file.read_text() for file in SOURCES]

    def is_in_source(part: str) -> bool:
        candidates = (source for source in sources if all(word in source for word in part.split()))
        return any(part in string_literals(source) for source in candidates)

    assert len(quotes) > 20
    assert not [part for quote in quotes for part in quote.split("...") if not is_in_source(part.strip())]


@functools.cache
def string_literals(source: str) -> str:
    """Return a module's string literals, without its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return "\n".join(str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)


def test_performance_page_quotes_recorded_figures() -> None:
    """Each number in a section's tables occurs in a result file that the section names."""
    sections = re.split(r"^## ", (DOCS / "design" / "performance.md").read_text(), flags=re.M)
    number, checked = r"\d[\d,]*(?:\.\d+)?", 0
    for section in sections:
        files = re.findall(r"`(benchmarks/results/\w+\.md)`", section)
        recorded = set(re.findall(number, " ".join((ROOT / file).read_text() for file in files)))
        quoted = set(re.findall(number, " ".join(re.findall(r"^\|[^|]*\|(.*)$", section, re.M)))) if files else set()
        assert not quoted - recorded, section.splitlines()[0]
        checked += len(quoted)
    assert checked > 20


@pytest.mark.parametrize("file", sorted(ROOT.glob("benchmarks/results/*.md")), ids=lambda file: file.name)
def test_result_names_date_and_commit_and_has_no_verdict(file: Path) -> None:
    text = file.read_text()
    assert re.search(r"Measured on 20\d\d-\d\d-\d\d.* commit [0-9a-f]{7}", text)
    assert not re.search(r": (met|missed)\b", text)
