"""The manual builds, its search finds each feature, and its generated and quoted parts match the source."""

from __future__ import annotations

import ast
import functools
import json
import re
import runpy
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import yaml

from support.browser import Browser, find_chromium
from support.doc_examples import ROOT

DOCS = ROOT / "docs"
SOURCES = [*ROOT.glob("operator/**/*.py"), *ROOT.glob("runtime/ensemble_runtime/**/*.py")]
FEATURES = {
    "lifecycle/optimize/tune-performance/": ["dynamic batching", "throughput", "latency", "quorum"],
    "lifecycle/optimize/cascades/": ["early exit", "cascade"],
    "lifecycle/retrain/shadow/": ["shadow", "canary", "A/B"],
    "lifecycle/extend/python-members/": ["preprocess"],
    "lifecycle/deploy/secure-the-gateway/": ["API key", "authentication", "TLS", "CORS", "rate limit"],
    "lifecycle/deploy/autoscale/": ["HPA", "autoscal", "scale to zero"],
    "lifecycle/cluster/install/": ["leader election", "air-gap", "Dynamic Resource Allocation"],
    "lifecycle/retrain/rollouts/": ["zero-downtime", "rolling update", "rollback"],
    "lifecycle/serve/operations/": ["graceful"],
    "lifecycle/cluster/share-a-cluster/": ["preemption", "PriorityClass"],
    "lifecycle/cluster/share-gpus/": ["MIG"],
    "lifecycle/deploy/expose/": ["Ingress", "Gateway API"],
    "lifecycle/deploy/gitops/": ["GitOps", "Argo CD"],
    "lifecycle/cluster/cluster-add-ons/": ["Karpenter", "Kueue"],
    "lifecycle/serve/send-requests/": ["web UI", "KServe", "Triton", "perf_analyzer"],
    "lifecycle/monitor/monitor/": ["Prometheus", "Grafana", "OpenTelemetry"],
    "lifecycle/import/export/": ["ONNX"],
    "lifecycle/import/tree-models/": ["scikit-learn", "XGBoost", "LightGBM"],
    "lifecycle/optimize/engines/": ["TensorRT", "OpenVINO"],
    "lifecycle/deploy/load-models/": ["S3", "PVC", "PyTorch"],
    "lifecycle/combine/classification/": ["multi-label", "stacking", "soft vote"],
    "lifecycle/combine/regression/": ["regression", "quantile"],
    "lifecycle/combine/segmentation/": ["segmentation"],
    "lifecycle/combine/detection/": ["detection"],
    "lifecycle/combine/embeddings/": ["embedding"],
    "lifecycle/combine/uncertainty/": ["uncertainty", "MC dropout"],
    "lifecycle/extend/write-a-plugin/": ["plug-in"],
    "lifecycle/monitor/troubleshooting/": ["troubleshoot"],
    "recipes/hugging-face/": ["Hugging Face"],
    "start/limits/": ["limitations"],
    "start/kubernetes/": ["tutorial"],
    "reference/inference-api/": ["backpressure", "liveness", "readiness", "gRPC", "Open Inference Protocol"],
    "reference/formats/": ["TorchScript"],
    "reference/save/": ["save"],
    "reference/cli/": ["exit code"],
    "design/security/": ["RBAC", "NetworkPolicy", "SBOM"],
    "reference/helm-values/": ["DRA"],
}
"""Pages, and the names by which people search for them. For a feature that the product lacks, a page must say so."""
MAX_WORDS = 100_000
"""The limit of all pages together, including the generated ones, code and outputs."""
MAX_RANK = 10
"""The number of pages that the theme shows before the reader scrolls for more."""
SEARCH = """(async (queries) => {
    const [SETUP, QUERY] = [0, 2];
    const worker = new Worker(JSON.parse(document.getElementById("__config").textContent).search);
    const send = (type, data) => new Promise((resolve, reject) => {
        worker.onmessage = (event) => resolve(event.data.data);
        worker.onerror = reject;
        worker.postMessage({type, data});
    });
    const index = await (await fetch("search/search_index.json")).json();
    await send(SETUP, {...index, options: {}});
    const pages = {};
    for (const query of queries) {
        const result = await send(QUERY, query);
        pages[query] = result.items.map((sections) => sections[0].location.split("#")[0]);
    }
    return pages;
})"""
"""Runs queries in the theme's search worker, as its search box does, and returns the pages of each, best first."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    result = build_site(ROOT, folder)
    assert result.returncode == 0, result.stderr
    return folder


def build_site(project: Path, folder: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "mkdocs", "build", "--site-dir", folder]
    return subprocess.run(command, cwd=project, capture_output=True, text=True)


@pytest.mark.lengthy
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


@pytest.fixture
def site_url(site: Path) -> Iterator[str]:
    handler = functools.partial(SimpleHTTPRequestHandler, directory=site)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.mark.browser
def test_search_finds_each_feature_by_its_usual_name(site_url: str, tmp_path: Path) -> None:
    expected = {name: page for page, names in FEATURES.items() for name in names}
    with Browser(find_chromium(), tmp_path) as browser:
        browser.open(site_url)
        browser.shows("search", where="#__config")
        results = browser.run(f"{SEARCH}({json.dumps(list(expected))})")
    missed = {name: results[name] for name, page in expected.items() if page not in results[name][:MAX_RANK]}
    assert not missed


def test_manual_is_within_its_word_limit() -> None:
    word_count = sum(len(page.read_text().split()) for page in DOCS.rglob("*.md"))
    assert word_count <= MAX_WORDS, "remove what is repeated, outdated or internal"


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


@pytest.mark.lengthy
def test_quoted_messages_occur_in_the_source() -> None:
    """Code spans in one guide's headings and in another's first column are quotations. `...` is variable text."""
    headings = re.findall(r"^### (.+)$", (DOCS / "lifecycle/monitor/troubleshooting.md").read_text(), re.M)
    headings += re.findall(r"^\| (`.+?`) \|", (DOCS / "start/own-code.md").read_text(), re.M)
    quotes = [quote for heading in headings for quote in re.findall(r"`([^`]+)`", heading)]
    sources = [file.read_text() for file in SOURCES]

    def is_in_source(part: str) -> bool:
        for source in sources:
            has_all_words = all(word in source for word in part.split())  # parsing is slow
            if has_all_words and part in string_literals(source):
                return True
        return False

    assert len(quotes) > 20
    parts = "...".join(quotes).split("...")
    assert not [part for part in parts if not is_in_source(part.strip())]


@functools.cache
def string_literals(source: str) -> str:
    """Return a module's string literals, without its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node for node in nodes if isinstance(node, ast.Constant)]
    return "\n".join(str(node.value) for node in constants if node not in docstrings)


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


def test_performance_page_names_every_result_file() -> None:
    named = re.findall(r"`benchmarks/results/(\w+\.md)`", (DOCS / "design" / "performance.md").read_text())
    assert set(named) == {file.name for file in ROOT.glob("benchmarks/results/*.md")}


@pytest.mark.parametrize("file", sorted(ROOT.glob("benchmarks/results/*.md")), ids=lambda file: file.name)
def test_result_names_date_and_commit(file: Path) -> None:
    text = file.read_text()
    assert re.search(r"Measured on 20\d\d-\d\d-\d\d.* commit [0-9a-f]{7}", text)
