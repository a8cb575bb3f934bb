"""What the documentation shows: blocks of code, and the commands in them and in the text.

In a `console` block every line is a command, or, where lines begin with `$ `, only those; what a command prints may
follow it then. A command may go on over several lines, as it may in a shell.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/*.md"), *ROOT.glob("examples/*/README.md")])

CHECKED_IN = {
    "curl": "tests/integration/cli/test_docs_typed.py",
    "ensemblectl": "tests/integration/cli/test_docs_typed.py",
    "ensemble-runtime": "tests/integration/cli/test_docs_typed.py",
    "helm": "tests/cluster/test_docs_in_a_cluster.py",
    "kubectl": "tests/cluster/test_docs_in_a_cluster.py",
    "make": "tests/unit/docs/test_commands.py",
}
"""Where the commands of the console blocks are run or parsed, all of a program in one file."""

_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_SPAN = re.compile(r"(?<!`)`([^`]+)`(?!`)")
PROGRAMS = ("ensemblectl", "ensemble-runtime", "helm", "kubectl", "make", "pip", "python")
"""Whose name at the start of words in backticks makes them a command."""


@dataclass(frozen=True)
class Block:
    """Code between fences."""

    page: str
    """From the root of the repository."""
    line: int
    language: str
    text: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"


@dataclass(frozen=True)
class Command:
    """A command line, as it is typed."""

    place: str
    text: str

    def __str__(self) -> str:
        return f"{self.place}: {self.text}"

    @property
    def words(self) -> list[str]:
        """Without comments, and up to where it is piped or redirected."""
        lexer = shlex.shlex(self.text.replace("\\\n", " "), posix=True, punctuation_chars="|><&;")
        lexer.whitespace_split = True
        words = list(lexer)
        end = next((i for i, word in enumerate(words) if set(word) <= set("|><&;")), len(words))
        return words[:end]

    @property
    def program(self) -> str:
        """What runs; variables may be set before it."""
        return next(word for word in self.words if not re.match(r"\w+=", word))


def blocks(*languages: str) -> list[Block]:
    """Those of all pages in these languages."""
    return [block for page in PAGES for block in _blocks(page) if block.language in languages]


def _blocks(page: Path) -> Iterator[Block]:
    text = page.read_text()
    for found in _BLOCK.finditer(text):
        line = text.count("\n", 0, found.start()) + 2
        yield Block(str(page.relative_to(ROOT)), line, found[1], found[2])


def typed() -> list[Command]:
    """The commands of all console blocks."""
    return [Command(str(block), text) for block in blocks("console") for text in _commands(block.text)]


def _commands(text: str) -> Iterator[str]:
    lines = text.splitlines()
    prompted = any(line.startswith("$ ") for line in lines)
    command = ""
    for line in lines:
        if prompted and not command and not line.startswith("$ "):
            continue
        command += line.removeprefix("$ ") if prompted and not command else line
        if _goes_on(command):
            command += "\n"
        elif command.strip():
            yield command
            command = ""
    assert not command, f"never ends: {command}"


def _goes_on(command: str) -> bool:
    try:
        shlex.split(command, comments=True)
    except ValueError:  # a quotation, or a backslash, is open
        return True
    return command.rstrip().endswith(("|", "\\"))


def mentioned() -> list[Command]:
    """The commands that stand in the text in backticks; some are without their arguments."""
    found = []
    for page in PAGES:
        text = _BLOCK.sub(lambda block: "\n" * block[0].count("\n"), page.read_text())
        for span in _SPAN.finditer(text):
            command = re.sub(r"\s+", " ", span[1].replace("\\|", "|"))
            if command.split()[0] in PROGRAMS:
                place = f"{page.relative_to(ROOT)}:{text.count(chr(10), 0, span.start()) + 1}"
                found.append(Command(place, command))
    return found
