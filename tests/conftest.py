"""Settings and scheduling for all tests."""

from __future__ import annotations

import gc
import importlib.util
import re
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from xdist.scheduler import LoadScopeScheduling

from ensemblectl.cli.output import show_messages_on_stderr
from support.file_times import FileTimes
from support.passive_threads import make_threads_passive, set_native_variables
from support.seeds import SEED_VARIABLE, read_seed, rotate_slow_cases, seed_hypothesis
from support.tiers import MARKED_FOLDERS
from support.warm_start.client import WarmStarter

make_threads_passive()  # before any test module imports a library with threads

pytest_plugins = ["support.resume", "support.selection", "support.timeout_stacks"]

STARTER = WarmStarter()
TESTS = Path(__file__).parent
SERIAL_GROUPS = (
    "tests/smoke/",
    "tests/cluster/machines/",
    "tests/cluster/",
    "tests/integration/runtime/models/members/",
    "tests/integration/runtime/server/gateway/",
    "tests/integration/runtime/server/pipeline/",
    "tests/integration/runtime/server/span/",
)
"""Folders whose tests share expensive fixtures, such as a cluster or exported models, and so run in one process."""
INSTALLATION_TESTS = re.compile(r"tests/cluster/test_(chart_|cluster_commands|image_layers|release|\w+_upgrades)")
"""These get a second control plane, because one worker would need longer for all than the others need for the rest."""


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark tests by their folder, before `-m` selects by marker, and rotate the long lists of cases."""
    rotate_slow_cases(config, items)
    for item in items:
        folder = item.path.relative_to(TESTS).parts[0]
        if folder in MARKED_FOLDERS:
            item.add_marker(folder)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Seed the tests, and collect garbage less often: torch and transformers import millions of objects."""
    seed_hypothesis(config)
    gc.set_threshold(50_000)
    if config.option.durations:
        config.pluginmanager.register(FileTimes())


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print a selected seed beside the failures, also with `--quiet`."""
    seed = read_seed()
    if seed is not None:
        terminalreporter.line(f"To replay this run, set {SEED_VARIABLE}={seed}")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose how the test starts the project's programs; see `support.warm_start`."""
    is_hub_test = item.get_closest_marker("hub") is not None
    needs_gpu = item.path.is_relative_to(TESTS / "gpu")
    if is_hub_test or needs_gpu or "new_interpreters" in getattr(item, "fixturenames", ()):
        STARTER.disable()
    else:
        STARTER.enable()


@pytest.hookimpl(specname="pytest_runtest_setup", tryfirst=True)
def pytest_runtest_setup_threads() -> None:
    """Restore the settings of the threads, which an earlier test may have removed from the environment."""
    set_native_variables()


@pytest.fixture
def new_interpreters() -> None:
    """Start every program in a new interpreter, for a test of its imports, its memory or its process tree."""


def pytest_sessionstart() -> None:
    """Let tests that call the library read its messages on stderr, as the user of a command does."""
    show_messages_on_stderr()


def pytest_collection_finish() -> None:
    """Exempt the imported modules from later collections."""
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def _freeze_heap() -> None:
    """Keep the modules that earlier tests imported out of the collections that the code under test triggers."""
    gc.collect()
    gc.freeze()


def pytest_unconfigure() -> None:
    """Let extension modules be finalized, which otherwise report leaks after the summary."""
    gc.unfreeze()


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> LoadScopeScheduling:
    """Distribute serial groups and single files over the workers, in the order of collection."""
    config.option.loadscopereorder = False  # the groups with the most tests are not the longest ones
    return SerialGroupScheduling(config, log)


class SerialGroupScheduling(LoadScopeScheduling):
    """Keeps each serial group in one worker."""

    def _split_scope(self, nodeid: str) -> str:
        file = nodeid.split("::", 1)[0]
        if file.startswith("tests/gpu/"):  # a few files, whose tests share nothing expensive
            return nodeid
        if INSTALLATION_TESTS.match(file):
            return INSTALLATION_TESTS.pattern
        return next((group for group in SERIAL_GROUPS if file.startswith(group)), file)


@pytest.fixture(scope="session")
def recurrent_models() -> ModuleType:
    """The module that builds the benchmarks' recurrent models."""
    path = Path(__file__).parents[1] / "benchmarks" / "partition" / "recurrent_models.py"
    spec = importlib.util.spec_from_file_location("recurrent_models", path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module
