"""The docs cover every field, code, setting, metric and endpoint, and their links resolve."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from pydantic_core import PydanticUndefined

from ensemble_operator.cli import command_errors
from ensemble_operator.controller.settings import Settings, SettingsError
from ensemble_runtime import errors
from ensemble_runtime.config import Serving
from ensemble_runtime.gateway.http.app import build_app
from support.doc_examples import PAGES, ROOT

DOCS = ROOT / "docs"
DIARY = r"\b(no longer|previously|formerly|as is done now|used to be|20\d\d-\d\d-\d\d)\b"
"""Words that describe the product's history instead of its current state."""


def _paths(schema: dict[str, Any]) -> Iterator[str]:
    for name, value in schema.get("properties", {}).items():
        inner = value.get("items", value)
        below = list(_paths(inner))
        yield from ([f"{name}.{path}" for path in below] or [name])


@pytest.mark.parametrize("plural", ["inferenceensembles", "modelprofiles"])
def test_the_manifest_page_names_every_field(plural: str) -> None:
    crd = yaml.safe_load((ROOT / "crds" / f"{plural}.yaml").read_text())
    spec = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]
    page = (DOCS / "how-to/write-a-manifest.md").read_text()
    mentioned = {word for span in re.findall(r"`([^`\n]+)`", page) for word in re.split(r"\W+", span)}
    assert not {path for path in _paths(spec) if path.rpartition(".")[2] not in mentioned}


def test_every_exit_code_is_explained() -> None:
    page = (DOCS / "how-to/operations.md").read_text()
    explained = {(int(code), name) for code, name in re.findall(r"^\| (\d+) \| `(\w+)` \|", page, flags=re.MULTILINE)}
    classes = [
        *vars(errors).values(),
        command_errors.ServerUnreachableError,
        command_errors.ServerRefusedError,
        command_errors.ClusterConfigError,
        SettingsError,
    ]
    assert explained == {(cls.exit_code, cls.__name__) for cls in classes if isinstance(cls, type)}


def test_every_setting_of_the_operator_is_explained() -> None:
    table = re.findall(r"^\| `([A-Z_]+)` \| `?([^`|]+)`? \|", (DOCS / "design/operator.md").read_text(), re.MULTILINE)
    defaults = {name.upper(): field.get_default() for name, field in Settings.model_fields.items()}
    words = {PydanticUndefined: "required", "": "empty", "{}": "empty"}
    assert dict(table) == {
        name: words.get(value if value is PydanticUndefined else str(value), str(value))
        for name, value in defaults.items()
    }


def test_every_metric_is_explained() -> None:
    page = (DOCS / "reference/metrics.md").read_text()
    source = (ROOT / "runtime" / "ensemble_runtime" / "gateway" / "telemetry" / "prometheus.py").read_text()
    names = set(re.findall(r'"(ensemble_\w+[a-z])"', source)) | {
        f"ensemble_inference_{name}" for name in re.findall(r'(?:_counter|_family)\(\s*"(\w+)"', source)
    }
    assert len(names) > 15
    assert not {name for name in names if name not in page}


def test_every_endpoint_is_explained() -> None:
    page = (DOCS / "reference/inference-api.md").read_text().replace("NAME", "{model}").replace("REGION", "{region}")
    inference: Any = SimpleNamespace(
        config=SimpleNamespace(shard=object(), serving=Serving()), pipeline=None, clients=None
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
    sources = [path.read_text() for path in (ROOT / "runtime" / "ensemble_runtime" / "gateway").rglob("*.py")]
    given = {
        code
        for text in sources
        for code in re.findall(r"(?:RequestError\(\s*|_json\(.*, |status: int = )([45]\d\d)\b", text)
    }
    assert len(given) > 8
    assert given | {"405"} == explained  # aiohttp's own


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    for path, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", page.read_text()):
        target = page.parent / path if path else page
        assert target.exists(), path
        assert not anchor or anchor in _anchors(target), f"{path}#{anchor}"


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


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_page_contains_no_history(page: Path) -> None:
    assert not re.findall(DIARY, page.read_text(), re.IGNORECASE)


GENERATED = ("examples/digits/build", "benchmarks/wheels")
"""Folders that commands create."""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_named_files_exist(page: Path) -> None:
    """Paths are relative to the root, to a package or to the page."""
    folders = (page.parent, ROOT, ROOT / "runtime", ROOT / "runtime" / "ensemble_runtime", ROOT / "operator")
    named = re.findall(
        r"`((?:\w+/)+\w+\.(?:py|tsv)|(?:tests|operator|runtime|benchmarks|charts)/[\w./-]+)`", page.read_text()
    )
    there = [name for name in named if any((folder / name).exists() for folder in folders)]
    assert not set(named) - set(there) - set(GENERATED) - {"operator/__init__.py", "runtime/__init__.py"}
