"""Every documented command parses. Those in code blocks are also run; see `doc_examples.CHECKED_IN`."""

from __future__ import annotations

import re
import runpy
import tomllib
from typing import Any

import pytest
import typer

from ensemble_runtime.__main__ import _build_parser
from ensemblectl.cli import kubectl, main
from support.doc_examples import CHECKED_IN, KIND_TUTORIAL, PAGES, ROOT, Command, mentioned, typed
from support.installations import list_requirements
from support.manual.capture import find_scenarios

NOT_RUN = {
    "docker": "needs a Docker daemon; tests/cluster/machines builds and runs the images of the same files",
    "export": "a variable for the lines below it",
    "pip": "needs the network; the names of the extras are checked below",
}
"""Programs whose lines no test runs, and why."""

COMMANDS = [*typed(), *typed("sh"), *mentioned()]
ENSEMBLECTL = typer.main.get_command(main.app)
KUBECTL_PLUGIN = typer.main.get_command(kubectl.app)
SOURCES = [*ROOT.glob("operator/**/*.py"), *ROOT.glob("runtime/**/*.py")]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def of(*programs: str) -> list[Any]:
    return [pytest.param(command, id=str(command)) for command in COMMANDS if command.program in programs]


def test_every_program_is_checked_or_exempt() -> None:
    """These pages have tests of their own, which run their commands."""
    followed = {KIND_TUTORIAL, *find_scenarios()}
    assert {command.program for command in typed() if command.page not in followed} <= {*NOT_RUN, *CHECKED_IN}
    assert not [file for file in CHECKED_IN.values() if not (ROOT / file).exists()]


@pytest.mark.parametrize("command", of("ensemblectl"))
def test_ensemblectl_command_parses(command: Command) -> None:
    accept(ENSEMBLECTL, command.words[1:])


@pytest.mark.parametrize("command", [one for one in of("kubectl") if "kubectl ensemble" in one.id])
def test_kubectl_plugin_command_parses(command: Command) -> None:
    accept(KUBECTL_PLUGIN, command.words[2:])


def test_examples_in_the_help_parse() -> None:
    """The CLI reference shows only the first example of each command."""
    texts = [command.help.partition("[bold]Example")[2] for command in ENSEMBLECTL.commands.values()]
    examples = re.findall(r"^\s*(ensemblectl .+)$", "\n".join(texts), re.MULTILINE)

    assert len(examples) > 50
    for example in examples:
        accept(ENSEMBLECTL, Command("--help", example).words[1:])


def accept(command: Any, words: list[str]) -> None:
    """Parse as the program does. Arguments may be omitted only in running text."""
    while hasattr(command, "commands") and words:
        assert words[0] in command.commands, f"there is no command {words[0]}"
        command, words = command.commands[words[0]], words[1:]
    try:
        command.make_context("", [word for word in words if word != "..."])
    except Exception as error:  # click's exception, which typer may vendor under another name
        assert type(error).__name__ in ("MissingParameter", "NoArgsIsHelpError") or "requires an argument" in str(error)


@pytest.mark.parametrize("command", of("ensemble-runtime", "python"))
def test_python_script_exists(command: Command) -> None:
    """The script or module exists and knows each option."""
    words = command.words[1:]
    if words[:2] == ["-m", "ensemble_runtime"]:
        words = words[2:]
    elif command.program == "python":
        if words[:1] == ["-m"] and words[1].startswith("benchmarks."):
            words = [f"{words[1].replace('.', '/')}.py", *words[2:]]
        if not words or words[0] in ("-c", "-m") or "/" not in words[0]:
            return  # not a script of this repository
        source = (ROOT / words[0]).read_text()
        if "from benchmarks.harness.common import" in source:  # the benchmarks' shared options
            source += (ROOT / "benchmarks" / "harness" / "common.py").read_text()
        assert all(word in source for word in words if word.startswith("--"))
        return
    if words:
        _build_parser().parse_args(words if len(words) > 1 else [*words, *(["file"] if words[0] != "devices" else [])])


@pytest.mark.parametrize("command", of("make"))
def test_make_target_exists(command: Command) -> None:
    targets = re.findall(r"^([a-z0-9-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    words = [word for word in command.words if "=" not in word]
    assert set(words[1:]) <= set(targets)


def test_named_benchmarks_exist() -> None:
    benchmarks = runpy.run_path(str(ROOT / "benchmarks" / "__main__.py"))["BENCHMARKS"]
    named = {name for page in PAGES for name in re.findall(r"make bench NAME=([a-z-]+)", page.read_text())}
    assert named and named <= benchmarks.keys()
    for benchmark in benchmarks.values():
        for module in benchmark.modules:
            assert (ROOT / "benchmarks" / f"{module.replace('.', '/')}.py").is_file()


def test_nothing_installs_the_project_by_its_name() -> None:
    """The name is not ours on PyPI. Messages use `suggest_extras`, and pages install from the clone."""
    by_name = re.compile(r"""ensemblectl\[[^\]]*\](?! @)|(pipx?|tool) install ['"]?ensemble(ctl|s)\b(?![-\[])""")
    files = [*PAGES, *SOURCES, *ROOT.glob("examples/**/*.py")]
    assert not [f"{file}: {match[0]}" for file in files for match in by_name.finditer(file.read_text())]


def test_suggested_extras_exist() -> None:
    extras = set()
    for page in PAGES:
        for names in re.findall(r"pip install '\.\[(.+?)\]'", page.read_text()):
            extras.update(names.split(","))
    for source in SOURCES:
        extras.update(re.findall(r"""suggest_extras\(['"]([\w-]+)""", source.read_text()))
    assert len(extras) > 5
    assert extras <= PROJECT["optional-dependencies"].keys()


def test_installations_in_the_readme_have_the_engines() -> None:
    for extras in re.findall(r"pip install '\.\[([^]]+)\]'", (ROOT / "README.md").read_text()):
        assert {"numba", "openvino"} <= {requirement.name for requirement in list_requirements(extras.split(","))}


def test_pages_install_the_extras_that_their_pushes_need() -> None:
    """The tests have all extras, so running a page's commands would not reveal a missing one."""
    extra_by_argument = {"s3://": "s3", "gs://": "gcs", "az://": "azure", "oci://": "oci", "--build-image": "oci"}
    pushes = [command for command in COMMANDS if command.text.startswith("ensemblectl push")]
    pushes_from_scratch = [
        push for push in pushes if push.page.startswith(("README.md", "docs/start/", "docs/recipes/"))
    ]
    assert pushes_from_scratch

    for push in pushes_from_scratch:
        first_installation = re.search(r"pip install '\.\[(.+?)\]'", (ROOT / push.page).read_text())
        installed = set(first_installation[1].split(","))
        needed = {extra for argument, extra in extra_by_argument.items() if argument in push.text}
        assert set(list_requirements(needed)) <= set(list_requirements(installed)), push
