"""Every output block comes from a scenario, and capturing changes nothing else in a page."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.doc_examples import PAGES, ROOT
from support.manual.capture import find_scenarios
from support.manual.pages import CAPTURE_LOG, Page, cut_lines
from support.manual.reader import Reader
from support.manual.screen import render_text

EXAMPLE = """
```console
echo $PWD host:8000; echo $COLUMNS >&2
true
```
<!-- output: echo -->
```text
{}```
```python
x = 6
```
```python
print(x * 7)
```
<!-- output: print -->
```json
{}```
"""


@pytest.mark.parametrize("path", [str(page.relative_to(ROOT)) for page in PAGES])
def test_output_blocks_are_captured(path: str) -> None:
    outputs = [step.output for step in Page(path).read_steps() if step.output]

    assert len(outputs) == (ROOT / path).read_text().count("\n<!-- output"), "a comment is not directly above a block"
    assert not outputs or path in find_scenarios()
    assert not [str(block) for block in outputs if not block.text.strip()], f"run `make docs-outputs PAGES={path}`"


@pytest.fixture
def page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Page:
    monkeypatch.setenv(CAPTURE_LOG, str(tmp_path / "log"))
    (tmp_path / "page.md").write_text(EXAMPLE.format("", "1\n2\n"))
    return Page("page.md", tmp_path)


def test_capture_fills_the_blocks(page: Page) -> None:
    with Reader(page.root / "project") as reader:
        reader.follow(page)

    assert (page.root / page.path).read_text() == EXAMPLE.format("/home/you/project host:8000\n100\n", "42\n")


def test_ordinary_run_leaves_the_page(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(CAPTURE_LOG)
    page.find("print").show("3")

    assert page.find("print").output.text == "1\n2\n"


@pytest.mark.parametrize(("output", "reason"), [(" \n", "nothing"), (f"{ROOT}/file", "a path")])
def test_unfit_output_is_rejected(page: Page, output: str, reason: str) -> None:
    with pytest.raises(AssertionError, match=f"printed {reason}"):
        page.find("echo").show(output)


def test_cuts_are_marked() -> None:
    assert cut_lines("a\nb\ncc\nd\ne", r"c\nd\n") == "[...]\ncc\nd\n[...]"


def test_erased_progress_bar_is_not_shown() -> None:
    assert render_text("a\r\n10%\r\x1b[2K90%\r\n\r\x1b[1A\x1b[2K\x1b[1mb\x1b[0m\r\n") == "a\nb\n"
