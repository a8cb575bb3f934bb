"""Invariants of the repository layout."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("source_root", ["operator", "runtime"])
def test_source_root_is_not_a_package(source_root: str) -> None:
    assert (ROOT / source_root).is_dir()
    assert not (ROOT / source_root / "__init__.py").exists()


def test_the_folder_operator_does_not_shadow_pythons_own() -> None:
    # `python -c` puts the working folder first on sys.path, in front of the standard library.
    script = "import collections, operator; print(operator.__file__)"
    run = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert run.returncode == 0, run.stderr
    assert not Path(run.stdout.strip()).is_relative_to(ROOT / "operator")


def test_no_module_is_named_like_a_standard_one_where_scripts_run() -> None:
    # Only these folders become sys.path[0], because their files run as scripts.
    scripts = [path for folder in ("examples", "benchmarks") for path in (ROOT / folder).rglob("*.py")]
    assert scripts
    assert not {path.stem for path in scripts} & sys.stdlib_module_names - {"__init__"}


@pytest.mark.parametrize(
    ("message", "passes"),
    [
        ("Look again only at what changed\n", True),
        (
            "Look again only at what changed\n\nThe reason, in a line that may well be longer than the subject is.\n",
            True,
        ),
        ("a" * 72 + "\n\n# Please enter the commit message\n", True),
        ("Look again\n# Please enter the commit message for your changes.\n", True),
        ("a" * 73 + "\n", False),
        ("Look again\nand no empty line before the reason\n", False),
    ],
)
def test_commit_hook_checks_subject_length(tmp_path: Path, message: str, passes: bool) -> None:
    repositories = yaml.safe_load((ROOT / ".pre-commit-config.yaml").read_text())["repos"]
    (hook,) = (hook for repository in repositories for hook in repository["hooks"] if hook["id"] == "commit-subject")
    assert hook["stages"] == ["commit-msg"]
    (tmp_path / "COMMIT_EDITMSG").write_text(message)
    command = [sys.executable, "-m", "pre_commit.languages.pygrep", *hook["args"], hook["entry"], "COMMIT_EDITMSG"]
    found = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert found.returncode == (0 if passes else 1), found.stdout + found.stderr


@pytest.mark.lengthy
def test_only_the_commands_and_the_controller_print() -> None:
    package = ROOT / "operator"
    printing = set()
    for path in package.rglob("*.py"):
        names = {
            ast.unparse(node)
            for node in ast.walk(ast.parse(path.read_text()))
            if isinstance(node, ast.Name | ast.Attribute)
        }
        if names & {"print", "sys.stdout", "sys.stderr"}:
            folders = path.relative_to(package).parts
            printing.add("host" if folders[1:3] == ("clients", "host") else folders[1])
    assert "cli" in printing
    assert printing <= {"cli", "controller", "host"}


@pytest.mark.lengthy
def test_library_shows_only_warnings_and_imports_no_command() -> None:
    script = (
        "import sys, ensemblectl.running.inference\n"
        "from ensemblectl.util.messages import note, warn\n"
        "note('a note'); warn('a warning')\n"
        "print({'typer', 'ensemblectl.cli'} & set(sys.modules))"
    )
    run = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert (run.stdout, run.stderr) == ("set()\n", "a warning\n")


@pytest.mark.lengthy
def test_save_imports_no_training_library() -> None:
    """The extra `notebook` installs none of them."""
    script = (
        "import sys, ensemblectl.saving.api\n"
        "print({'torch', 'sklearn', 'xgboost', 'lightgbm', 'catboost'} & set(sys.modules))"
    )
    run = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=120)
    assert (run.stdout, run.stderr) == ("set()\n", "")
