"""The two ensembles of docs/lifecycle/examples.md. Each is trained once, and each scenario gets a copy."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.doc_examples import ROOT
from support.manual.editing import update_spec
from support.manual.pages import Page
from support.manual.reader import Reader
from support.testbed.processes import free_ports

EXAMPLES = Page("docs/lifecycle/examples.md")


def build_example(folder: Path, name: str, *further_steps: str) -> Path:
    with Reader(folder / "project") as reader:
        (reader.folder / "examples").symlink_to(ROOT / "examples")
        for fragment in (f"examples/{name}", f"cd build/{name}", f"--name {name}", *further_steps):
            reader.type(EXAMPLES.find(fragment))
        return reader.folder


def serve_all_protocols(reader: Reader) -> None:
    (grpc_port,) = free_ports(1)
    reader.stand_ins["127.0.0.1:8001"] = f"127.0.0.1:{grpc_port}"
    # All tests of a machine share the names of shared memory.
    reader.stand_ins["/rows"] = f"/rows-{reader.port}"
    update_spec(reader, {"serving": {"grpcPort": grpc_port, "sharedMemory": True}})
    reader.serve("ensemblectl up ensemble.yaml")


@pytest.fixture(scope="session")
def digits_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_example(tmp_path_factory.mktemp("digits"), "digits")


@pytest.fixture(scope="session")
def countries_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_example(tmp_path_factory.mktemp("countries"), "countries", "new.csv")


@pytest.fixture
def digits(reader: Reader, digits_folder: Path) -> Reader:
    shutil.copytree(digits_folder, reader.folder, dirs_exist_ok=True)
    return reader


@pytest.fixture
def served_digits(digits: Reader) -> Reader:
    serve_all_protocols(digits)
    return digits


@pytest.fixture
def countries(countries_folder: Path, tmp_path: Path) -> Iterator[Reader]:
    """The copies lie side by side, and so share a cache: profiling and compiling trees is slow."""
    folder = shutil.copytree(countries_folder, countries_folder.with_name(tmp_path.name))
    with Reader(folder) as reader:
        yield reader


@pytest.fixture(scope="module")
def served_countries(countries_folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    """One server for all pages that only send requests."""
    name = tmp_path_factory.mktemp("served").name
    folder = shutil.copytree(countries_folder, countries_folder.with_name(name))
    with Reader(folder) as reader:
        reader.type(Page("docs/lifecycle/serve/explain.md").find("ensemblectl init"))
        serve_all_protocols(reader)
        yield reader
