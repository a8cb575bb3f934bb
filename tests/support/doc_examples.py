"""Extracts code blocks and commands from the documentation.

In a `console` block every line is a command, unless some lines begin with `$ `; the others are then output. A command
may continue over several lines, as in a shell. Commands in `sh` blocks are only parsed, not run.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*/README.md")])

CHECKED_IN = {
    "curl": "tests/integration/toolkit/cli/test_docs_typed.py",
    "ensemblectl": "tests/integration/toolkit/cli/test_docs_typed.py",
    "ensemble-runtime": "tests/integration/toolkit/cli/test_docs_typed.py",
    "helm": "tests/cluster/test_docs_in_a_cluster.py",
    "kubectl": "tests/cluster/test_docs_in_a_cluster.py",
    "make": "tests/unit/docs/test_commands.py",
}
"""The test file that runs or parses the console commands of each program."""

KIND_TUTORIAL = "docs/start/kubernetes.md"
INSTALLATION = ("python3.14 -m venv ", "source .venv/", "pip install ")
"""Prefixes of the tutorial commands that install the project, which the tests' environment replaces."""
KEEP_VERSIONS = "$(python tools/keep_versions.py)"
"""The part of an installation that protects the packages of an existing environment."""

_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_OUTPUT_MARKER = re.compile(r"<!-- output: (.+) -->")
_SPAN = re.compile(r"(?<!`)`([^`]+)`(?!`)")
PROGRAMS = ("ensemblectl", "ensemble-runtime", "helm", "kubectl", "make", "pip", "python")
"""Inline code that starts with one of these programs counts as a command."""


@dataclass(frozen=True)
class Block:
    """Code between fences."""

    page: str
    """The path from the repository root."""
    line: int
    language: str
    text: str
    output_of: str | None = None
    """For a captured output, a fragment of the command; see `support.manual`."""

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
    def page(self) -> str:
        return self.place.partition(":")[0]

    @property
    def words(self) -> list[str]:
        """The arguments, without comments, up to the first pipe or redirection."""
        line = self.text.replace("\\\n", " ").replace(" 2>", " >")
        lexer = shlex.shlex(line, posix=True, punctuation_chars="|><&;")
        lexer.whitespace_split = True
        words = list(lexer)
        end = next((i for i, word in enumerate(words) if set(word) <= set("|><&;")), len(words))
        return words[:end]

    @property
    def program(self) -> str:
        """The program's name, after any variable assignments."""
        return next((word for word in self.words if not re.match(r"\w+=", word)), "")


def blocks(*languages: str) -> list[Block]:
    """Return the code blocks of all pages in these languages, without captured outputs."""
    in_language = [block for page in PAGES for block in read_blocks(page) if block.language in languages]
    return [block for block in in_language if block.output_of is None]


def read_blocks(page: Path, root: Path = ROOT) -> Iterator[Block]:
    """Yield all fenced blocks of a page."""
    text = page.read_text()
    for found in _BLOCK.finditer(text):
        line = text.count("\n", 0, found.start()) + 2
        line_above = text[: found.start()].rstrip().rpartition("\n")[2]
        marker = _OUTPUT_MARKER.fullmatch(line_above)
        yield Block(str(page.relative_to(root)), line, found[1], found[2], marker[1] if marker else None)


def typed(language: str = "console") -> list[Command]:
    """Return the commands of all blocks in a language."""
    found = [Command(str(block), text) for block in blocks(language) for text in split_commands(block.text)]
    return [command for command in found if command.program]


def tutorial_commands(page: str) -> list[Command]:
    """Return a tutorial's commands in order, without those that install the project."""
    return [command for command in typed() if command.page == page and not command.text.startswith(INSTALLATION)]


def split_commands(text: str) -> Iterator[str]:
    """Yield the commands of a block."""
    lines = text.splitlines()
    prompted = any(line.startswith("$ ") for line in lines)
    command = ""
    for line in lines:
        if prompted and not command and not line.startswith("$ "):
            continue
        command += line.removeprefix("$ ") if prompted and not command else line
        if _is_incomplete(command):
            command += "\n"
        elif command.strip():
            yield command
            command = ""
    assert not command, f"unterminated command: {command}"


def _is_incomplete(command: str) -> bool:
    try:
        shlex.split(command, comments=True)
    except ValueError:  # a quotation, or a backslash, is open
        return True
    return command.rstrip().endswith(("|", "\\"))


def mentioned() -> list[Command]:
    """Return the commands in inline code. Some of them lack arguments."""
    found = []
    for page in PAGES:
        text = _BLOCK.sub(lambda block: "\n" * block[0].count("\n"), page.read_text())
        for span in _SPAN.finditer(text):
            command = re.sub(r"\s+", " ", span[1].replace("\\|", "|"))
            if command.split()[0] in PROGRAMS:
                place = f"{page.relative_to(ROOT)}:{text.count(chr(10), 0, span.start()) + 1}"
                found.append(Command(place, command))
    return found
