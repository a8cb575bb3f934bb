"""What a saved program writes is kept, and what it reads for each record is current."""

from __future__ import annotations

import json
import shutil
import sqlite3
import zipfile
from contextlib import closing

import pytest

from ensemblectl.running.local.serving import find_free_port
from support.projects import Project
from support.saving import post_record, predict_concurrently, read_spec, serve
from support.testbed.processes import wait_for

pytestmark = pytest.mark.timeout(900)

SAMPLE = [{"card": f"card-{row}"} for row in range(5)]


def read_options(folder):
    return read_spec(folder / "ensemble.yaml")["transforms"][0]["options"]


def list_stored(folder):
    with zipfile.ZipFile(folder / "project/stored.zip") as archive:
        return {file["path"].rpartition("/")[2] for file in json.loads(archive.read("index.json"))["files"]}


def write_project(tmp_path, source, files, *, has_prefix=False):
    project = Project(tmp_path / "project", {"PYTHONPYCACHEPREFIX": str(tmp_path / "bytecode")} if has_prefix else {})
    project.write({"infer.py": source, **files})
    project.write_records("records.jsonl", SAMPLE)
    return project


def test_files_that_records_read_again_stay_in_place_unless_they_are_included(tmp_path):
    shared = tmp_path / "shared"
    source = f"""
        import fractions, functools, os

        limit = int(open("{shared}/limit.txt").read())

        @functools.cache
        def read_rate(modified):
            return int(open("{shared}/rate.txt").read())

        def predict(record):
            stolen = open("{shared}/stolen.txt").read().split()
            name = open(f"{tmp_path}/owners/{{record['card']}}.txt").read()
            rate = read_rate(os.stat("{shared}/rate.txt").st_mtime_ns)
            return [record["card"] in stolen, name, limit, rate, open("{shared}/frozen.txt").read()]
        """
    files = {"limit.txt": "7", "stolen.txt": "card-1", "rate.txt": "2", "frozen.txt": "old"}
    owners = {f"../owners/card-{row}.txt": f"owner {row}" for row in range(5)}
    project = write_project(
        tmp_path, source, {f"../shared/{name}": text for name, text in files.items()} | owners, has_prefix=True
    )
    project.predict(SAMPLE[:1])  # it leaves bytecode below the prefix
    folder = tmp_path / "saved"
    report = project.save(folder, "--include", shared / "frozen.txt")

    external = [f"{tmp_path}/owners", f"{shared}/rate.txt", f"{shared}/stolen.txt"]
    assert read_options(folder)["externalPaths"] == external
    assert f"{shared}/stolen.txt" in report
    assert list_stored(folder) == {"infer.py", "limit.txt", "frozen.txt"}

    changes = {"limit.txt": "8", "stolen.txt": "card-9", "rate.txt": "3", "frozen.txt": "new"}
    project.write({f"../shared/{name}": text for name, text in changes.items()} | {"../owners/card-9.txt": "new"})
    with serve(folder / "ensemble.yaml") as (url, _):
        assert predict_concurrently(url, [{"card": "card-9"}]) == [[True, "new", 7, 3, "old"]]

    (shared / "stolen.txt").unlink()
    done = project.run("-P", "-m", "ensemblectl", "up", folder / "ensemble.yaml", "--port", find_free_port("127.0.0.1"))
    assert done.returncode != 0
    assert f"externalPaths: {shared}/stolen.txt does not exist" in done.stderr


def test_workers_keep_every_write_and_the_checks_of_save_reach_no_real_file(tmp_path):
    books = tmp_path / "books"
    source = f"""
        import asyncio, atexit, logging.config, os, sqlite3, threading, time
        from pathlib import Path

        logging.config.dictConfig({{
            "version": 1,
            "formatters": {{"own": {{"format": "own format: %(message)s"}}}},
            "handlers": {{"console": {{"class": "logging.StreamHandler", "formatter": "own"}}}},
            "root": {{"level": "INFO", "handlers": ["console"]}},
        }})
        audit = open("{books}/audit.txt", "a")
        atexit.register(lambda: print("exit handler"))

        def append(name, card, seconds=0):
            time.sleep(seconds)
            with open(f"{books}/{{name}}.txt", "a") as file:
                print(card, file=file)

        async def notify(card, seconds):
            await asyncio.sleep(seconds)
            append("tasks", card)

        async def predict(record):
            card = record["card"]
            if card == "crash":
                raise RuntimeError("out of order")
            if card == "last":
                threading.Thread(target=append, args=["threads", card, 1]).start()
            asyncio.ensure_future(notify(card, 1 if card == "last" else 0.01))
            logging.info("got %s", card)
            print(card, "x" * 999, file=audit)
            with sqlite3.connect("{books}/decisions.db", timeout=60) as database:
                database.execute("insert into decisions values (?)", [card])
            count = int(Path("count.txt").read_text()) + 1
            Path("count.txt").write_text(str(count))
            return {{"count": count, "file": "{books}/audit.txt"}}
        """
    project = write_project(tmp_path, source, {"count.txt": "0", "../books/README": ""})
    with closing(sqlite3.connect(books / "decisions.db")) as database:
        database.execute("create table decisions (card)")

    def read_books():
        with closing(sqlite3.connect(books / "decisions.db")) as database:
            rows = [card for (card,) in database.execute("select card from decisions")]
        lines = (books / "audit.txt").read_text().splitlines()
        audited = [line.removesuffix(" " + "x" * 999) for line in lines]
        return sorted(rows), sorted(audited), sorted((books / "tasks.txt").read_text().split())

    folder = tmp_path / "saved"
    project.save(folder)
    cards = [record["card"] for record in (*SAMPLE, SAMPLE[-1])]
    assert read_books() == (cards, cards, cards)
    assert list_stored(folder) == {"infer.py", "count.txt"}

    manifest = folder / "ensemble.yaml"
    manifest.write_text(manifest.read_text().replace("\nspec:\n", "\nspec:\n  serving: {transformWorkers: 3}\n"))
    live = [f"live-{row}" for row in range(60)]
    with serve(manifest) as (url, _):
        results = predict_concurrently(url, [{"card": card} for card in live])
        wait_for(lambda: len(read_books()[2]) == len(cards + live), "the tasks of an idle server")
        assert post_record(url, {"card": "crash"}).status_code == 500
        assert post_record(url, {"card": "last"}).ok
    assert sorted(result["count"] for result in results) == list(range(1, 61))
    assert {result["file"] for result in results} == {f"{books}/audit.txt"}
    assert read_books() == (sorted([*cards, *live, "last"]),) * 3
    assert (books / "threads.txt").read_text() == "last\n"
    log = manifest.with_suffix(".log").read_text()
    assert "own format: got live-7" in log
    assert "out of order" in log
    assert log.count("exit handler") == 3

    shutil.rmtree(books)
    books.write_text("no folder can be created here")
    done = project.run("-P", "-m", "ensemblectl", "up", manifest, "--port", find_free_port("127.0.0.1"))
    assert done.returncode != 0
    assert f"{books}/" in done.stderr


def test_score_ends_a_vectorized_function_regularly(tmp_path):
    source = """
        import atexit

        def say_goodbye():
            with open("ended.txt", "a") as file:
                print("ended", file=file)

        def predict(records):
            if {"card": "last"} in records:
                atexit.register(say_goodbye)
            return [len(record["card"]) for record in records]
        """
    project = write_project(tmp_path, source, {"cards.csv": "card\nfirst\nlast\n"})
    project.save(tmp_path / "saved", "--batched", "--no-verify")
    done = project.run(
        "-P", "-m", "ensemblectl", "score", "../saved/ensemble.yaml", "--data", "cards.csv", "--out", "out"
    )
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "saved/written/ended.txt").read_text() == "ended\n"


@pytest.mark.slow
def test_update_in_place_ends_the_earlier_version_and_shares_its_files(tmp_path):
    source = """
        import atexit
        from pathlib import Path

        atexit.register(lambda: print("version {0} has ended"))

        def predict(record):
            count = int(Path("count.txt").read_text()) + 1
            Path("count.txt").write_text(str(count))
            return [{0}, count]
        """
    project = write_project(tmp_path, source.format(1), {"count.txt": "0"})
    folder = tmp_path / "saved"
    project.save(folder, "--no-verify")
    results = []

    def is_updated():
        results.extend(predict_concurrently(url, SAMPLE[:1]))
        return results[-1][0] == 2

    with serve(folder / "ensemble.yaml", "--watch") as (url, _):
        is_updated()
        project.write({"infer.py": source.format(2)})
        project.save(folder, "--no-verify")
        wait_for(is_updated, "the update")
        wait_for(lambda: "version 1 has ended" in (folder / "ensemble.log").read_text(), "the exit handler")
    assert [count for _, count in results] == list(range(1, len(results) + 1))
