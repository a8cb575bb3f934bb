"""The report of what `init` decided. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class Decisions:
    """The decisions that `init` reports to the user."""

    notes: list[str] = field(default_factory=list)
    guesses: list[str] = field(default_factory=list)
    """The decisions that no evidence supports; each ends with the option that settles it."""
    details: list[str] = field(default_factory=list)
    """The decisions that follow from the files or the options, and need no action. Only `--verbose` shows them."""
    omissions: list[str] = field(default_factory=list)
    """The parts of a source that cannot be served. Like a guess, each is an error with `--strict`."""

    def add(self, message: str, *, is_guess: bool = False) -> None:
        (self.guesses if is_guess else self.notes).append(message)

    def add_detail(self, message: str) -> None:
        self.details.append(message)
