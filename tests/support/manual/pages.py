"""Finds the steps of a page, and fills their output blocks."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from support.doc_examples import ROOT, Block, read_blocks, split_commands

CAPTURE_LOG = "ENSEMBLES_CAPTURE_LOG"
"""If this variable names a file, outputs are written into the pages, and their steps are listed in the file."""
CUT = "[...]"


@dataclass
class Step:
    """A command or a Python block."""

    page: Page
    language: str
    text: str
    repetition: int
    """The number of equal steps above this one."""
    output: Block | None = None

    @property
    def key(self) -> str:
        """Identifies the step, also after outputs have moved it to another line."""
        return f"{self.page.path}: {self.text!r} ({self.repetition})"

    def show(self, output: str, *, replace: Mapping[str, str] | None = None, keep: str | None = None) -> None:
        """Offer what the step has printed to its output block, if it has one.

        Args:
            replace: Paths, ports and hosts of this run, and those that the reader would see.
            keep: A regular expression. Only the lines that its matches touch are shown, and each cut is marked.
        """
        if self.output is None:
            return
        for actual, shown in (replace or {}).items():
            output = output.replace(actual, shown)
        output = "\n".join(line.rstrip() for line in output.splitlines()).strip("\n")
        if keep is not None:
            output = cut_lines(output, keep)
        assert output, f"{self.key} printed nothing"

        if CAPTURE_LOG in os.environ:
            for folder in (ROOT, Path.home(), tempfile.gettempdir()):
                assert f"{folder}/" not in output, f"{self.key} printed a path in {folder}:\n{output}"
            self._write(output)

    def _write(self, output: str) -> None:
        (block,) = (step.output for step in self.page.read_steps() if step.key == self.key)
        file = self.page.root / self.page.path
        lines = file.read_text().split("\n")
        start = block.line - 1
        lines[start : start + block.text.count("\n")] = [output]
        file.write_text("\n".join(lines))
        with Path(os.environ[CAPTURE_LOG]).open("a") as log:
            print(self.key, file=log)


@dataclass(frozen=True)
class Page:
    """A Markdown file."""

    path: str
    root: Path = ROOT

    def read_steps(self) -> list[Step]:
        """Return the steps of the `console`, `sh` and `python` blocks, in order."""
        steps: list[Step] = []
        for block in read_blocks(self.root / self.path, self.root):
            if block.output_of is not None:
                sources = [step for step in steps if block.output_of in step.text]
                assert sources, f"{block}: no step above contains {block.output_of!r}"
                assert sources[-1].output is None, f"{block}: its step already has an output block"
                sources[-1].output = block
                continue
            for text in _split_steps(block):
                repetition = sum(step.text == text for step in steps)
                steps.append(Step(self, block.language, text, repetition))
        return steps

    def find(self, fragment: str, index: int = 0) -> Step:
        """Return the first step that contains a fragment, or the one with this index among them."""
        steps = [step for step in self.read_steps() if fragment in step.text]
        assert steps, f"{self.path}: no step contains {fragment!r}"
        return steps[index]


def _split_steps(block: Block) -> list[str]:
    if block.language == "python":
        return [block.text]
    if block.language in ("console", "sh"):
        return list(split_commands(block.text))
    return []


def cut_lines(output: str, keep: str) -> str:
    """Replace each run of lines that no match of a regular expression touches with `CUT`."""
    kept_numbers: set[int] = set()
    for match in re.finditer(keep, output, re.MULTILINE):
        first = output.count("\n", 0, match.start())
        last = first + match[0].removesuffix("\n").count("\n")
        kept_numbers.update(range(first, last + 1))
    assert kept_numbers, f"{keep!r} matches nothing in:\n{output}"

    lines: list[str] = []
    for number, line in enumerate(output.split("\n")):
        if number in kept_numbers:
            lines.append(line)
        elif lines[-1:] != [CUT]:
            lines.append(CUT)
    return "\n".join(lines)
