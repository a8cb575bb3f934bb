"""A saved function that returns its record and counts it in a file, and arbitrary JSON to send to it."""

from __future__ import annotations

import os
import signal
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import ensemblectl

_SCALARS = [None, True, False, 0, 7, -1, 2**53 + 1, 2**64 + 1, -(10**30), 0.5, 2.0, 1e-300, 1e300, 0.1 + 0.2]
_TEXTS = ["", " ", "01234", "12.5", "N/A", "null", "true", "2024-01-31", "é€😀", 'a"b\\c', "line\nbreak", "a,b;c", "=1"]
_KEYS = ["flow_rate", "Flow Rate", "FLOW RATE", "value", "b", "a", "0", "", "parameters", "instances", "é"]


def draw_json(random: Random, depth: int = 3) -> Any:
    kind = random.randrange(4 if depth else 2)
    if kind < 2:
        return random.choice(_TEXTS if kind else _SCALARS)
    count = random.randrange(4)
    if kind == 2:
        return [draw_json(random, depth - 1) for _ in range(count)]
    return {key: draw_json(random, depth - 1) for key in random.sample(_KEYS, count)}


def draw_record(random: Random, ticket: str) -> dict[str, Any]:
    """Return any keys in any order, with a ticket by which the function counts the record."""
    entries = [(key, draw_json(random)) for key in random.sample(_KEYS, random.randrange(5))]
    entries.insert(random.randint(0, len(entries)), ("ticket", ticket))
    return dict(entries)


@dataclass
class Echo:
    manifest: Path
    ledger: Path

    def count_tickets(self, prefix: str) -> Counter[str]:
        """Return how often the function has run for each ticket that begins with a prefix."""
        return Counter(line for line in self.ledger.read_text().splitlines() if line.startswith(prefix))


def save_echo(folder: Path, **serving: Any) -> Echo:
    """Save the ensemble "saved". A ticket that ends in "raise", "crash", "kill" or "hang" does that once counted."""
    ledger = str(folder / "ledger.txt")

    def echo(record):
        with open(ledger, "a") as file:  # noqa: PTH123
            file.write(record["ticket"] + "\n")
        if record["ticket"].endswith("raise"):
            raise ValueError("rejected")
        if record["ticket"].endswith("slow"):
            time.sleep(0.05)
        if record["ticket"].endswith("crash"):
            os._exit(3)
        if record["ticket"].endswith("kill"):
            os.kill(os.getpid(), signal.SIGKILL)
        if record["ticket"].endswith("hang"):
            time.sleep(600)
        return {"ticket": record["ticket"], "record": record}

    values = [{"a": 1}, [0.5, "text"], "text", 3]
    data = [{"ticket": f"sample {row}", "Flow Rate": row + 0.5, "value": value} for row, value in enumerate(values)]
    settings = {"spec": {"serving": serving}}
    report = ensemblectl.save(folder / "saved", predict=echo, data=data, verify=False, manifest=settings)
    return Echo(report.manifest, Path(ledger))
