"""The docs cover every metric, endpoint and status code, and their links resolve."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ensemble_runtime.config import Serving
from ensemble_runtime.server.gateway.http.app import build_app
from support.doc_examples import PAGES, ROOT

DOCS = ROOT / "docs"


def test_every_metric_is_explained() -> None:
    page = (DOCS / "reference/metrics.md").read_text()
    source = (ROOT / "runtime" / "ensemble_runtime" / "server" / "gateway" / "telemetry" / "prometheus.py").read_text()
    names = set(re.findall(r'"(ensemble_\w+[a-z])"', source))
    assert len(names) > 15
    assert not {name for name in names if name not in page}


def test_every_endpoint_is_explained() -> None:
    page = (DOCS / "reference/inference-api.md").read_text().replace("NAME", "{model}").replace("REGION", "{region}")
    inference: Any = SimpleNamespace(
        config=SimpleNamespace(shard=object(), transforms=None, serving=Serving()), pipeline=None, clients=None
    )
    paths = {route.resource.canonical for route in build_app(inference).router.routes() if route.resource}
    plain = {path for path in paths if "/versions/" not in path and path != "/v2/"}
    documented = {path.replace("/v2/repository", "...") if path.endswith("load") else path for path in plain}
    assert len(plain) > 10
    assert not {path for path in documented - {".../models/{model}/unload"} if path not in page}


def test_every_status_code_is_explained() -> None:
    page = (DOCS / "reference/inference-api.md").read_text()
    explained = {
        code for row in re.findall(r"^\| (\d{3}(?:, \d{3})*) \|", page, re.MULTILINE) for code in row.split(", ")
    }
    sources = [
        path.read_text() for path in (ROOT / "runtime" / "ensemble_runtime" / "server" / "gateway").rglob("*.py")
    ]
    given = {
        code
        for text in sources
        for code in re.findall(r"(?:RequestError\(\s*|_json\(.*, |status: int = )([45]\d\d)\b", text)
    }
    assert len(given) > 8
    assert given | {"405"} == explained  # aiohttp's own


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    """Links also work as plain Markdown, with GitHub's anchors."""
    broken = []
    for path, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", page.read_text()):
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in _anchors(target)):
            broken.append(f"{path}#{anchor}")
    assert not broken


def _anchors(page: Path) -> set[str]:
    """Return GitHub's anchors for the page's headings."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_tables_are_well_formed(page: Path) -> None:
    """Each table has a header, and all rows have the same number of cells."""
    for table in re.findall(r"(?:^\|.*\n)+", page.read_text(), re.MULTILINE):
        rows = [re.sub(r"`[^`]*`", "", row).replace("\\|", "") for row in table.splitlines()]
        assert re.fullmatch(r"[| :-]+", rows[1]), table[:200]
        assert len({row.count("|") for row in rows}) == 1, table[:200]


GENERATED = ("examples/digits/build", "build/papers")
"""Folders that commands create."""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_named_files_exist(page: Path) -> None:
    """Paths are relative to the root, to a package, to the page, or to the part of the operator that it describes."""
    control_plane = ROOT / "operator" / "ensemble_operator"
    folders = [page.parent, ROOT, ROOT / "runtime", ROOT / "runtime" / "ensemble_runtime", ROOT / "operator"]
    folders += [control_plane, control_plane / "planner", control_plane / "controller"]
    named = re.findall(
        r"`((?:\w+/)+\w+\.(?:py|tsv)|(?:tests|operator|runtime|benchmarks|charts|examples|tools)/[\w./-]+)`",
        page.read_text(),
    )
    there = [name for name in named if any((folder / name).exists() for folder in folders)]
    assert not set(named) - set(there) - set(GENERATED) - {"operator/__init__.py", "runtime/__init__.py"}
