"""Whatever a project does with its files in a private copy, the next copy finds them as a plain folder has them."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

from ensemble_runtime.programs.functions.project.kept_files import Places, link_folder, sweep

NAMES = ["a.txt", "b.txt", "stored.txt", "out/c.txt", "out/d.txt"]
ACTIONS = ["a", "a", "w", "x", "r+", "peek", "peek", "replace", "replace", "draft", "remove", "read", "clear"]
PROGRAM = """
import json, os, shutil, sys, tempfile
from pathlib import Path

places, steps = map(json.loads, sys.argv[1:])
if places:
    from ensemble_runtime.programs.functions.project.kept_files import KeptFiles, Places
    KeptFiles(Places(**places), may_lose=False, stored_times={"/project/stored.txt": 0}).install()

def run(action, name, other, text):
    if action in ("a", "w", "x", "r+"):
        with open(name, action) as file:
            file.write(text)
    elif action == "peek":
        open(name, "r+").close()
    elif action == "replace":
        os.replace(name, other)
    elif action == "draft":
        descriptor, draft = tempfile.mkstemp(dir=".")
        os.write(descriptor, text.encode())
        os.close(descriptor)
        os.replace(draft, name)
    elif action == "remove":
        os.remove(name)
    elif action == "clear":
        shutil.rmtree("out")
    return Path(name).read_text() if os.path.exists(name) else None

for step in steps:
    os.makedirs("out", exist_ok=True)
    try:
        print(run(*step))
    except OSError as error:
        print(type(error).__name__)
print([(name, Path(name).read_text()) for name in sorted(map(str, Path().glob("*.txt")))])
"""


def draw_steps(draw):
    steps = []
    for number in range(25):
        action = draw.choice(ACTIONS)
        names = NAMES if action not in ("replace", "remove") else [name for name in NAMES if name != "stored.txt"]
        steps.append([action, draw.choice(names), draw.choice(NAMES), str(number)])
    return steps


def create_project(folder):
    folder.mkdir(parents=True)
    (folder / "stored.txt").write_text("stored")
    os.utime(folder / "stored.txt", ns=(0, 0))
    return folder


def run_program(folder, steps, places=None):
    command = [sys.executable, "-c", PROGRAM, json.dumps(places and vars(places)), json.dumps(steps)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


@pytest.mark.parametrize("seed", range(8))
def test_random_operations_have_the_same_outcome_across_restarts(tmp_path, seed):
    draw = random.Random(seed)
    plain = create_project(tmp_path / "plain")
    kept = tmp_path / "written"
    kept.mkdir()
    for start in range(3):
        root = tmp_path / f"copy-{start}/files"
        copy = create_project(root / "project")
        link_folder(copy, kept)
        places = Places(str(root), "/project", str(kept), [], [])
        steps = draw_steps(draw)
        assert run_program(copy, steps, places) == run_program(plain, steps), steps
        sweep(places, since_ns=1)


def test_sweep_moves_unseen_writes_but_no_cache_and_overwrites_no_real_file(tmp_path):
    root = tmp_path / "copy"
    project, real = tmp_path / "project", tmp_path / "real.db"
    real.write_text("real")
    for path in (project / "new.db", project / "__pycache__/a.pyc", tmp_path / ".cache/x", real):
        copied = Path(f"{root}{path}")
        copied.parent.mkdir(parents=True, exist_ok=True)
        copied.write_text("copy")
    sweep(Places(str(root), str(project), str(tmp_path / "written"), [], []), 0)
    assert [path.name for path in (tmp_path / "written").rglob("*")] == ["new.db"]
    assert real.read_text() == "real"
    assert not (tmp_path / ".cache").exists()
