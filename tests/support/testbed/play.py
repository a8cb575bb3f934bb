"""`make cluster-demo` and `make cluster-shell`: a cluster on this machine with the chart and the digits example in it.

Runs inside an enclosure, with `demo` or `shell`; Ctrl-D ends the shell, and with it everything.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))
sys.path.insert(0, str(Path(__file__).parents[3] / "examples" / "digits"))

import numpy as np
from report import Accuracies, accuracy
from rich.columns import Columns
from rich.console import Console, Group
from rich.text import Text

from support.testbed import binaries, enclosure
from support.testbed.cluster import Cluster
from support.testbed.machines import Machines
from support.testbed.quick_start import ENSEMBLE, Answers, HeldOut, QuickStart, list_problems

SIDE, WHITE = 8, 16
GREYS = " ░▒▓█"
STEPS = (30, 40, 60, 60)
"""About how many seconds each step takes on two cores."""
TOLERANCE = 1e-4
DRAWN = 4
"""Images that are shown."""


def main(mode: str) -> int:
    """Start the cluster, follow the tutorial and print the results; in `shell` mode, then open a shell."""
    console = Console(highlight=False)
    programs = binaries.provide(enclosure.PROGRAMS, _log_step)
    with tempfile.TemporaryDirectory() as place:
        _log_step("start two CPU nodes with Services and DNS", 1)
        with Machines(programs, enclosure.archives(), Path(place) / "bed", gpus=0) as machines:
            _log_step("helm install ensembles charts/ensembles", 2)
            cluster = Cluster.installed(machines, programs["helm"])
            quick_start = QuickStart(machines, "default")
            with quick_start.provide_registry():
                try:
                    problems = _serve(quick_start, console)
                except subprocess.CalledProcessError as error:
                    print(f"{error.stderr}\n{cluster.report()}")
                    raise
                if problems:
                    print(cluster.report(), "The demo failed:", *problems, sep="\n", file=sys.stderr)
                if mode == "shell":
                    _shell(machines)
    return 1 if problems else 0


def _serve(quick_start: QuickStart, console: Console) -> list[str]:
    """Follow the tutorial, print the predictions, and return the problems with which the ensemble ends."""
    _log_step("train the members of the digits example, unless they exist", 3)
    quick_start.train()
    _log_step("follow docs/start/kubernetes.md", 4)
    quick_start.follow(lambda line, said: print(f"\n$ {line}\n{said}", end="", flush=True))
    held_out = quick_start.held_out()
    answers, expected = quick_start.ask(held_out), quick_start.compute(held_out)
    console.print("", accuracy(_accuracies(held_out, answers)), "", _disagreements(held_out, answers), sep="\n")
    difference = max(float(np.abs(answers[name] - expected[name]).max()) for name in expected)
    console.print("\nThese predictions came through the Service. Local results from ONNX Runtime and numpy", end=" ")
    console.print(f"differ by at most {difference:.0e}." if difference else "are identical.")
    problems = list_problems(quick_start.read_status())
    if not all(np.allclose(answers[name], expected[name], atol=TOLERANCE) for name in expected):
        problems.append("the served predictions differ from the local ones")
    return problems


def _accuracies(held_out: HeldOut, answers: Answers) -> Accuracies:
    right = {name: held_out.accuracy(each) for name, each in answers.items()}
    ensemble = right.pop(ENSEMBLE)
    return Accuracies(len(held_out.digits), ensemble, right, dict.fromkeys(right, "ONNX"))


def _disagreements(held_out: HeldOut, answers: Answers) -> Group:
    """Return the first images on which the members disagree, with each member's prediction."""
    guesses = np.stack([each.argmax(axis=1) for each in answers.values()])
    (split,) = np.nonzero((guesses != guesses[0]).any(axis=0))
    title = Text(f"The members disagree on {len(split)} images, for example:\n", style="bold italic")
    return Group(title, Columns([_drawing(held_out, answers, i) for i in split[:DRAWN]], padding=(0, 3)))


def _drawing(held_out: HeldOut, answers: Answers, i: int) -> Text:
    rows = held_out.pixels[i].reshape(SIDE, SIDE)
    shades = (rows / WHITE * (len(GREYS) - 1)).round().astype(int)
    lines = ["".join(2 * GREYS[shade] for shade in row) for row in shades]
    digit = held_out.digits[i]
    said = [(name, each[i].argmax(), each[i].max()) for name, each in answers.items()]
    marks = [f"{name:<9}{guess} {share:4.0%}{' ✓' if guess == digit else ''}" for name, guess, share in said]
    return Text("\n".join([*lines, f"label    {digit}", *marks]))


def _shell(machines: Machines) -> None:
    print("\nkubectl and helm are configured for the cluster. Ctrl-D shuts it down.", flush=True)
    subprocess.run(["bash", "--norc"], env=machines.environment() | {"PS1": "cluster$ "})


def _log_step(line: str, step: int | None = None) -> None:
    print(f"▶ {line}" if step is None else f"▶ {step}/{len(STEPS)} {line} ({_left(step)} left)", flush=True)


def _left(step: int) -> str:
    """Estimate the remaining time from a step on."""
    return f"about {max(1, round(sum(STEPS[step - 1 :]) / 60))} min"


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1]))
