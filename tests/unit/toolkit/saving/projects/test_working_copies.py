"""A commit to a stored database outlasts its replica, and a database that is only read hides no later version."""

from __future__ import annotations

import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from ensemble_runtime.programs.functions.project.kept_files import Places, link_folder

WORKER = """
import json, os, sqlite3, sys
from ensemble_runtime.programs.functions.project.kept_files import KeptFiles, Places

KeptFiles(Places(**json.loads(sys.argv[1])), may_lose=False, stored_times=json.loads(sys.argv[2])).install()
for line in sys.stdin:
    database = sqlite3.connect("app.db")
    with database:
        database.executemany("insert into notes values (?)", [[word] for word in line.split()])
    print(*(note for (note,) in database.execute("select note from notes")), flush=True)
os._exit(0)  # as if it were killed, with its connection open
"""


class Replica:
    """A private copy of a version, with one worker."""

    def __init__(self, stored, scratch, written):
        self._scratch = scratch
        self._folder = scratch / "files/project"
        self._folder.mkdir(parents=True)
        shutil.copy2(stored, self._folder / "app.db")
        link_folder(self._folder, written)
        places = Places(str(scratch / "files"), "/project", str(written), [], [])
        self._arguments = json.dumps(vars(places)), json.dumps({"/project/app.db": stored.stat().st_mtime_ns})
        self.start_worker()

    def start_worker(self):
        command = [sys.executable, "-c", WORKER, *self._arguments]
        pipe = subprocess.PIPE
        self._worker = subprocess.Popen(command, cwd=self._folder, stdin=pipe, stdout=pipe, text=True)

    def stop_worker(self):
        if self._worker.returncode is None:
            self._worker.communicate()

    def insert(self, *notes):
        """Commit some notes, and return all."""
        print(*notes, file=self._worker.stdin, flush=True)
        return self._worker.stdout.readline().split()

    def kill(self):
        """End as a container does, which takes its temporary folder with it."""
        self.stop_worker()
        shutil.rmtree(self._scratch, ignore_errors=True)


@pytest.fixture(params=["delete", "wal"])
def start(request, tmp_path):
    (tmp_path / "written").mkdir()

    def start_replica(version):
        stored = tmp_path / f"{version}.db"
        if not stored.exists():
            with closing(sqlite3.connect(stored)) as database:
                database.execute(f"pragma journal_mode={request.param}")
                database.executescript(f"create table notes (note); insert into notes values ('{version}')")
        replicas.append(Replica(stored, tmp_path / f"scratch-{len(replicas)}", tmp_path / "written"))
        cleanup.callback(replicas[-1].kill)
        return replicas[-1]

    replicas = []
    with ExitStack() as cleanup:
        yield start_replica


def test_commit_outlasts_the_container_and_the_version_until_the_file_is_deleted(start, tmp_path):
    for version, note, expected in [("v1", "a", "v1 a"), ("v1", "b", "v1 a b"), ("v2", "c", "v1 a b c")]:
        replica = start(version)
        assert replica.insert(note) == expected.split()
        replica.kill()
    (tmp_path / "written/app.db").unlink()
    assert start("v1").insert() == ["v1"]


def test_database_that_is_only_read_belongs_to_its_version_and_does_not_pile_up(start, tmp_path):
    first, second = start("v1"), start("v2")
    assert [first.insert(), second.insert(), first.insert()] == [["v1"], ["v2"], ["v1"]]
    first.stop_worker()
    second.kill()
    assert start("v3").insert() == ["v3"]
    assert len(list((tmp_path / "written").glob(".*/*/*/app.db"))) == 1
    first.start_worker()
    assert first.insert() == ["v1"]


def test_rejected_candidate_does_not_hide_later_commits(start):
    serving = start("v1")
    assert serving.insert() == ["v1"]
    candidate = start("v2")
    assert candidate.insert() == ["v2"]
    candidate.kill()
    assert serving.insert("a") == ["v1", "a"]
    serving.kill()
    assert start("v3").insert() == ["v1", "a"]
