"""A generated program has the same results in a server as in plain Python, and leaves the same files behind."""

from __future__ import annotations

import os

import pytest

from support.generated_programs import Program, World, draw_program, draw_sessions

pytestmark = pytest.mark.timeout(900)

FIRST_SEED = int(os.environ.get("ENSEMBLES_SEED", "0"))


def assert_same_behavior(tmp_path, program, seed):
    plain = World(tmp_path / "plain", program)
    served = World(tmp_path / "served", program)
    folder = tmp_path / "saved"
    report = served.save(folder)
    served.reset()
    served.remove_stored_files()
    for records in draw_sessions(seed):
        assert served.run_server(folder, records) == plain.run_plain(records), (program, report)
        assert served.read_files(folder / "written") == plain.read_files(plain.project.root), (program, report)


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 2))
def test_generated_program(tmp_path, seed):
    assert_same_behavior(tmp_path, draw_program(seed), seed)


@pytest.mark.slow
@pytest.mark.rotate(8)
@pytest.mark.parametrize("seed", range(FIRST_SEED + 2, FIRST_SEED + 40))
def test_further_generated_programs(tmp_path, seed):
    assert_same_behavior(tmp_path, draw_program(seed), seed)


def test_project_with_a_file_in_each_place(tmp_path):
    habits = {
        "database": "absolute",
        "weights": "absolute",
        "blocklist": "absolute",
        "buffer": "variable",
        "gzip": "parent",
        "report": "beside",
        "rare": "home",
        "root_log": "home",
        "task": "variable",
        "total": "relative",
        "connection": "beside",
        "rotating_log": "relative",
        "exit_handler": "relative",
        "receipts": "beside",
        "child": "relative",
        "counter": "relative",
        "variable": "relative",
    }
    assert_same_behavior(tmp_path, Program(list(habits.items())), 0)


def test_live_function_with_open_files_and_loggers(tmp_path):
    names = ["buffer", "connection", "root_log", "rotating_log", "blocklist", "receipts", "variable"]
    assert_same_behavior(tmp_path, Program([(name, "absolute") for name in names], is_live=True), 0)


def test_file_that_a_child_process_writes_under_a_computed_name_is_not_stored(tmp_path):
    assert_same_behavior(tmp_path, Program([("child", "beside"), ("append", "beside")]), 0)
