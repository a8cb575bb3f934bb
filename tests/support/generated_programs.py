"""Generates programs with files, variables, logs and state, and runs them in plain Python and in a server.

A program is a set of habits, each with its own file in one of several places. A `World` is a folder with the project,
a home folder and a shared folder. Two equal worlds get the same records, with a restart in between, and must then have
equal results and equal files.
"""

from __future__ import annotations

import gzip
import json
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import textwrap
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

from support.projects import Project
from support.saving import post_record, serve


@dataclass(frozen=True)
class Habit:
    """In its code, NAME stands for an identifier of its own, and PATH for its path."""

    setup: str = ""
    call: str = ""
    suffix: str = ".txt"
    content: str | None = None
    """That of its file before the program has run."""
    needs_project: bool = False
    is_outside: bool = False


HABITS = {
    "append": Habit(call='with open(PATH, "a") as file:\n    print(customer, amount, file=file)'),
    "buffer": Habit('NAME = open(PATH, "a")', "print(customer, file=NAME)"),
    "gzip": Habit('NAME = gzip.open(PATH, "at")', "print(customer, file=NAME)", ".gz", needs_project=True),
    "report": Habit('NAME = open(PATH, "w")', "print(customer, file=NAME)", needs_project=True),
    "database": Habit(
        call="""
        with contextlib.closing(sqlite3.connect(PATH)) as database, database:
            database.execute("insert into decisions values (?)", [customer])
        """,
        suffix=".db",
    ),
    "connection": Habit(
        "NAME = sqlite3.connect(PATH)",
        """
        with NAME:
            NAME.execute("insert into decisions values (?)", [customer])
        result["NAME"] = NAME.execute("select count(*) from decisions where customer like 'live%'").fetchone()[0]
        """,
        ".db",
    ),
    "total": Habit(
        call="""
        total = json.loads(Path(PATH).read_text()) + amount
        Path(PATH + ".new").write_text(json.dumps(total))
        os.replace(PATH + ".new", PATH)
        result["NAME"] = total
        """,
        suffix=".json",
        content="100",
        needs_project=True,
    ),
    "receipts": Habit(
        call="""
        os.makedirs(PATH, exist_ok=True)
        Path(PATH, customer + ".txt").write_text(str(amount))
        """,
        suffix="",
    ),
    "rare": Habit(call='if amount > 1000:\n    with open(PATH, "a") as file:\n        print(customer, file=file)'),
    "child": Habit(call='subprocess.run(["sh", "-c", \'echo "$0" >> "$1"\', customer, PATH], check=True)'),
    "root_log": Habit(
        'logging.basicConfig(filename=PATH, level=logging.INFO, format="%(levelname)s %(message)s")',
        'logging.info("decided on %s", customer)',
        ".log",
    ),
    "rotating_log": Habit(
        """
        NAME = logging.getLogger("NAME")
        NAME.propagate = False
        NAME.setLevel(logging.DEBUG)
        NAME.addHandler(logging.handlers.RotatingFileHandler(PATH, maxBytes=40, backupCount=9))
        """,
        'NAME.debug("saw %s", customer)',
        ".log",
    ),
    "exit_handler": Habit(
        """
        NAME = []

        @atexit.register
        def write_NAME():
            with open(PATH, "a") as file:
                file.writelines(NAME)
        """,
        'NAME.append(customer + "\\n")',
        needs_project=True,
    ),
    "task": Habit(
        """
        async def notify_NAME(customer):
            await asyncio.sleep(0.05)
            with open(PATH, "a") as file:
                print(customer, file=file)
        """,
        "asyncio.ensure_future(notify_NAME(customer))",
        ".unordered",
        needs_project=True,
    ),
    "blocklist": Habit(
        call='result["NAME"] = customer in Path(PATH).read_text().split()',
        suffix=".list",
        content="sample-1\n",
        is_outside=True,
    ),
    "weights": Habit("NAME = float(Path(PATH).read_text())", 'result["NAME"] = NAME * amount', ".model", "1.5"),
    "variable": Habit(call='result["NAME"] = amount > float(os.environ["RISK_THRESHOLD"])'),
    "counter": Habit(
        "NAME = collections.Counter()", 'NAME[customer] += 1\nresult["NAME"] = NAME[customer]', needs_project=True
    ),
}
OUTSIDE_PLACES = {
    "absolute": '"{world}/shared/{file}"',
    "home": 'os.path.expanduser("~/{file}")',
    "variable": 'os.path.join(os.environ["BOOKS_FOLDER"], "{file}")',
    "parent": '"../{file}"',
}
INSIDE_PLACES = {"relative": '"{file}"', "beside": 'str(Path(__file__).resolve().parent / "var" / "{file}")'}
_FOLDERS = {
    "absolute": "shared",
    "home": "home",
    "variable": "books",
    "parent": "",
    "relative": "project",
    "beside": "project/var",
}
_IMPORTS = """
import asyncio, collections, contextlib, gzip, json, logging, logging.handlers, os, sqlite3, subprocess
from pathlib import Path
"""
_PLAIN = """
import asyncio, gzip, inspect, json, sys, infer

async def main():
    for line in sys.stdin:
        result = infer.predict(json.loads(line))
        print(json.dumps(await result if inspect.isawaitable(result) else result), flush=True)
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

asyncio.run(main())
for value in vars(infer).values():  # Python 3.14 loses the end of a compressed file that is open when it exits
    if isinstance(getattr(value, "buffer", None), gzip.GzipFile):
        value.close()
"""
SAMPLE = [{"customer": f"sample-{row}", "amount": 10.5 * row} for row in range(5)]


@dataclass(frozen=True)
class Program:
    """Pairs of a habit and a place. A live program is a script that passes its own function to `save`."""

    habits: Sequence[tuple[str, str]]
    is_live: bool = False

    def format_source(self, world: Path) -> str:
        names = [name for name, _ in self.habits]
        setups = [_IMPORTS, "import atexit" if "exit_handler" in names else ""]
        calls = ['customer, amount = record["customer"], record["amount"]', 'result = {"customer": customer}']
        for name, place in self.habits:
            habit = HABITS[name]
            path = (OUTSIDE_PLACES | INSIDE_PLACES)[place].format(world=world, file=name + habit.suffix)
            for parts, code in ((setups, habit.setup), (calls, habit.call)):
                parts.append(textwrap.dedent(code).replace("NAME", f"{name}_").replace("PATH", path))
        body = textwrap.indent("\n".join([*calls, "return result"]), "    ")
        return "\n".join([*setups, f"{'async ' * ('task' in names)}def predict(record):", body, ""])


def draw_program(seed: int) -> Program:
    draw = random.Random(seed)
    is_live = draw.random() < 0.25
    names = [name for name, habit in HABITS.items() if not (is_live and habit.needs_project)]
    habits = []
    for name in draw.sample(names, draw.randint(2, 6)):
        places = [*OUTSIDE_PLACES] if HABITS[name].is_outside else [*OUTSIDE_PLACES, *INSIDE_PLACES]
        habits.append((name, draw.choice(["absolute", "home", "variable"] if is_live else places)))
    return Program(habits, is_live)


def draw_sessions(seed: int) -> list[list[dict[str, Any]]]:
    """Return the records before and after a restart. Each session has a customer twice, and a large amount."""
    draw = random.Random(seed)
    sessions = []
    for _ in range(2):
        amounts = [draw.randrange(100) + 0.5 for _ in range(6)] + [5000.5]
        draw.shuffle(amounts)
        sessions.append([{"customer": f"live-{draw.randrange(5)}", "amount": amount} for amount in amounts])
    return sessions


class World:
    """The files of one program."""

    def __init__(self, root: Path, program: Program) -> None:
        self.root = root
        self.program = program
        self.variables = {"HOME": str(root / "home"), "BOOKS_FOLDER": str(root / "books"), "RISK_THRESHOLD": "40"}
        self.project = Project(root / "project", self.variables)
        self.reset()

    def reset(self) -> None:
        """Create the files as they are before the program has run."""
        shutil.rmtree(self.root, ignore_errors=True)
        for folder in _FOLDERS.values():
            (self.root / folder).mkdir(parents=True, exist_ok=True)
        (self.project.root / "infer.py").write_text(self.program.format_source(self.root))
        for name, place in self.program.habits:
            habit = HABITS[name]
            path = self.root / _FOLDERS[place] / (name + habit.suffix)
            if habit.content is not None:
                path.write_text(habit.content)
            elif habit.suffix == ".db":
                with closing(sqlite3.connect(path)) as database:
                    database.execute("create table decisions (customer)")

    def save(self, folder: Path) -> str:
        """Run `save`, and return its report."""
        if not self.program.is_live:
            data = folder.with_name("records.jsonl")
            data.write_text("".join(json.dumps(record) + "\n" for record in SAMPLE))
            return self.project.save(folder, data=data)
        call = f"import ensemblectl\nensemblectl.save({str(folder)!r}, predict=predict, data={SAMPLE})"
        done = self.project.run("-c", self.program.format_source(self.root) + call)
        assert done.returncode == 0, done.stderr
        return done.stderr

    def update_lists(self, record: dict[str, Any]) -> None:
        """Act as another job, which blocks each customer after a record, and unblocks all others."""
        for path in self.root.rglob("*.list"):
            path.with_suffix(".draft").write_text(record["customer"])
            path.with_suffix(".draft").replace(path)

    def run_plain(self, records: Sequence[dict[str, Any]]) -> list[Any]:
        results = []
        options: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        command = [sys.executable, "-c", _PLAIN]
        with subprocess.Popen(command, cwd=self.project.root, env=os.environ | self.variables, **options) as process:
            for record in records:
                print(json.dumps(record), file=process.stdin, flush=True)
                results.append(json.loads(process.stdout.readline()))
                self.update_lists(record)
        assert process.returncode == 0
        return results

    def run_server(self, folder: Path, records: Sequence[dict[str, Any]]) -> list[Any]:
        """The server has the same home folder, but no other variable of `save`."""
        results = []
        with patch.dict(os.environ, HOME=self.variables["HOME"]), serve(folder / "ensemble.yaml") as (url, _):
            for record in records:
                response = post_record(url, record)
                assert response.ok, (folder / "ensemble.log").read_text()
                results += response.json()["predictions"]
                self.update_lists(record)
        return results

    def remove_stored_files(self) -> None:
        """Leave only what belongs to the surroundings."""
        shutil.rmtree(self.project.root)
        for path in self.root.rglob("*.model"):
            path.unlink()

    def read_files(self, project: Path) -> dict[str, Any]:
        """Return what the program has left behind. `project` is the folder with its writes within the project."""
        outside = [path for path in self.root.rglob("*") if self.project.root not in path.parents]
        names = {path: path.relative_to(self.root) for path in outside}
        names |= {path: "project" / path.relative_to(project) for path in project.rglob("*")}
        files = {}
        for path, name in names.items():
            is_cache = any(part.startswith((".", "__pycache__")) for part in name.parts)
            if path.is_file() and not is_cache and path.suffix not in (".py", ".model"):
                files[str(name)] = _read_content(path)
        return files


def _read_content(path: Path) -> Any:
    if path.suffix == ".db":
        with closing(sqlite3.connect(path)) as database:
            return database.execute("select * from decisions").fetchall()
    lines = (gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()).splitlines()
    return sorted(lines) if path.suffix == ".unordered" else lines
