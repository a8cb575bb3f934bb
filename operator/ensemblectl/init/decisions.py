"""The report of what `init` decided. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class Decisions:
    """The decisions that `init` reports to the user."""

    notes: list[str] = field(default_factory=list)
    guesses: list[str] = field(default_factory=list)
    """The decisions that no evidence supports; each ends with the option that settles it."""

    def add(self, message: str, *, is_guess: bool = False) -> None:
        (self.guesses if is_guess else self.notes).append(message)
