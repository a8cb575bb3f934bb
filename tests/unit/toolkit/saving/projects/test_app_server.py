"""`save` takes the processes, threads and time limits of a web app from its options and from gunicorn.conf.py."""

from __future__ import annotations

import pytest

from ensemble_runtime.config.transforms.functions import AppOptions
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.project.app_server import GunicornSettings, add_server_options, read_gunicorn_settings

APP = AppOptions(path="/predict")


@pytest.mark.lengthy
def test_file_is_a_program_and_the_options_override_it(tmp_path):
    (tmp_path / "sizes.py").write_text("CORES = 2\n")
    (tmp_path / "gunicorn.conf.py").write_text(
        "from sizes import CORES\n"
        "workers, threads, timeout, graceful_timeout = 2 * CORES + 1, '8', 0, 45\n"
        "def post_fork(server, worker): pass\n"
    )
    settings = read_gunicorn_settings(tmp_path, is_needed=True)

    app = add_server_options(APP, settings, None, None)
    assert (app.workers, app.threads, app.timeout_ms, app.drain_ms) == (5, 8, 86_400_000, 45_000)
    assert add_server_options(APP, settings, "auto", 2) == app.model_copy(update={"workers": "Auto", "threads": 2})
    assert add_server_options(APP, settings, "3", None).workers == 3
    (warning,) = settings.warnings
    assert "post_fork will not run" in warning


@pytest.mark.lengthy
def test_file_that_fails_is_an_error_unless_the_options_replace_it(tmp_path):
    (tmp_path / "gunicorn.conf.py").write_text("import os\nworkers = os.environ['NO_SUCH_VARIABLE']\n")
    with pytest.raises(SaveError, match=r"gunicorn.conf.py has raised KeyError.*--workers and --threads"):
        read_gunicorn_settings(tmp_path, is_needed=True)
    assert read_gunicorn_settings(tmp_path, is_needed=False).warnings


def test_project_without_the_file_sets_nothing(tmp_path):
    assert add_server_options(APP, read_gunicorn_settings(tmp_path, is_needed=True), None, None) == APP


@pytest.mark.parametrize(
    ("options", "workers", "threads", "message"),
    [
        ({}, "many", None, "^--workers: got many, expected an integer from 1 to 256, or auto$"),
        ({}, 0, None, "^--workers: got 0"),
        ({}, None, 5000, "^--threads: got 5000, expected an integer from 1 to 1024$"),
        ({"workers": 300}, None, 2, "^gunicorn.conf.py: workers: got 300"),
    ],
)
def test_number_out_of_range_names_its_source(options, workers, threads, message):
    with pytest.raises(SaveError, match=message):
        add_server_options(APP, GunicornSettings(options), workers, threads)
