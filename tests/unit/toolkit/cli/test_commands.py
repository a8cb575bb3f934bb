"""The CLI's contract: results on stdout, messages on stderr, and an exit code for each kind of failure."""

from __future__ import annotations

import json
import math
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from ensemble_operator.api.manifest import load_profiles
from ensemblectl.cli.commands import plan as plan_command
from ensemblectl.cli.output import OutputFormat
from ensemblectl.running.local.serving import find_free_port
from ensemblectl.util.reports import plan_tables

Run = Callable[..., subprocess.CompletedProcess[str]]


def test_plan_as_json_is_one_document(ensemblectl: Run, manifest: Path) -> None:
    done = ensemblectl("plan", manifest, "-o", "json")
    assert (done.returncode, done.stderr) == (0, "")
    plan = json.loads(done.stdout)
    assert plan["members"] == ["big", "small"]
    assert [device["name"] for device in plan["devices"]] == ["sim0", "sim1", "sim2", "sim3"]
    assert plan["baselineRate"] == pytest.approx(200)  # big, 8 rows in 0.04 s, on one device
    assert plan["rate"] == pytest.approx(640)  # r/200 + r/800 device-seconds a second on 4 devices
    assert plan["gain"] == pytest.approx(3.2)


def test_plan_yaml_equals_json(ensemblectl: Run, manifest: Path) -> None:
    as_yaml, as_json = (ensemblectl("plan", manifest, "-o", form).stdout for form in ("yaml", "json"))
    assert yaml.safe_load(as_yaml) == json.loads(as_json)


def test_plan_as_a_table_names_devices_members_and_gain(ensemblectl: Run, manifest: Path) -> None:
    table = ensemblectl("plan", manifest).stdout
    figures = ("640 rows/s", "200 rows/s", "3.20x", "the best possible")
    for word in ("sim0", "sim3", "big", "small", "bottleneck", *figures):
        assert word in table


@pytest.mark.lengthy
def test_plan_is_deterministic_across_processes(ensemblectl: Run, manifest: Path) -> None:
    command = [sys.executable, "-m", "ensemblectl", "plan", manifest, "-o", "json"]
    other = subprocess.run(command, capture_output=True, text=True, check=True, timeout=100)
    assert ensemblectl("plan", manifest, "-o", "json").stdout == other.stdout


def test_plan_table_explains_placements(ensemblectl: Run, manifest: Path) -> None:
    table = ensemblectl("plan", manifest).stdout
    assert "600 of 1,000" in table
    assert "without it the rate falls by 25.0%" in table
    assert "one more A100: 800 rows/s, +25.0%" in table


@pytest.mark.parametrize(
    ("setting", "is_limited"),
    [
        ("serving: {gateways: 1}", True),
        ("serving: {gateways: 16}", False),
        ("serving: {gateways: 1}\n  objective: {requestRows: 64}", False),
    ],
)
def test_plan_reports_gateway_bottleneck(ensemblectl: Run, manifest: Path, setting: str, is_limited: bool) -> None:
    fast = re.sub(r"seconds: [0-9.]+", "seconds: 0.0001", manifest.read_text())
    manifest.write_text(fast.replace("  devices:", f"  {setting}\n  devices:"))
    done = ensemblectl("plan", manifest, "-o", "json")
    assert (done.returncode, done.stderr) == (0, "")
    assert (
        "1 gateway can read about 30,000 rows/s; set serving.gateways to 6" in json.loads(done.stdout).get("wayIn", "")
    ) is is_limited
    assert ("gateway: " in ensemblectl("plan", manifest).stdout) is is_limited


def test_what_if_plans_for_hypothetical_devices(ensemblectl: Run, manifest: Path) -> None:
    plan = json.loads(ensemblectl("plan", manifest, "--what-if", "devices=+2xA100", "-o", "json").stdout)
    assert len(plan["devices"]) == 6
    assert plan["rate"] == pytest.approx(960)
    none = ensemblectl("plan", manifest, "--what-if", "devices=-1xT4")
    assert none.returncode == 65
    assert "T4" in none.stderr


def test_plan_html_is_self_contained(ensemblectl: Run, manifest: Path, tmp_path: Path) -> None:
    done = ensemblectl("plan", manifest, "--html", tmp_path / "plan.html", "-o", "json")
    page = (tmp_path / "plan.html").read_text()
    assert json.loads(done.stdout)["digest"] in page
    assert "<svg" in page
    assert "http" not in page.replace("http://www.w3.org/", "")
    assert ensemblectl("plan", manifest, "--html", tmp_path / "no" / "plan.html").returncode == 65


def test_profile_yaml_is_accepted_by_profiles_option(ensemblectl: Run, manifest: Path, tmp_path: Path) -> None:
    text = ensemblectl("profile", manifest, "-o", "yaml").stdout
    assert [profile.spec.model.sha256[0] for profile in load_profiles(text)] == ["a", "b"]
    (tmp_path / "profiles.yaml").write_text(text)
    bare = tmp_path / "bare.yaml"
    bare.write_text(manifest.read_text().split("---")[0])
    planned = ensemblectl("plan", bare, "--profiles", tmp_path / "profiles.yaml", "-o", "json")
    assert planned.stdout == ensemblectl("plan", manifest, "-o", "json").stdout


def test_profile_table_has_one_row_per_point(ensemblectl: Run, manifest: Path) -> None:
    lines = [line.split() for line in ensemblectl("profile", manifest).stdout.splitlines()]
    assert ["big", "A100", "8", "40", "ms", "200", "600"] in lines


def test_invalid_manifest_prints_one_line_per_error(ensemblectl: Run, manifest: Path) -> None:
    manifest.write_text(manifest.read_text().replace("ONNX", "Onyx").replace("name: small, model", "name: big, model"))
    for command in (["plan"], ["profile"], ["up", "--port", find_free_port("127.0.0.1")]):
        done = ensemblectl(*command, manifest)
        assert done.returncode == 65
        assert done.stdout == ""
        first, duplicate, second = done.stderr.splitlines()
        assert first.startswith(f"ensemblectl: {manifest}:6: spec.members[0].model.format: got 'Onyx', expected one of")
        assert second.startswith(f"{manifest}:7: spec.members[1].model.format: got 'Onyx', expected one of")
        assert duplicate.startswith(f"{manifest}:7: spec.members[1].name: got 'big'")


def test_missing_profile_error_names_the_member(ensemblectl: Run, manifest: Path) -> None:
    manifest.write_text("---".join(manifest.read_text().split("---")[:2]))
    done = ensemblectl("plan", manifest)
    assert done.returncode == 65
    assert "spec.members[1]: no profile of 'small'" in done.stderr


def test_out_of_memory_error_states_the_shortfall(ensemblectl: Run, manifest: Path) -> None:
    manifest.write_text(manifest.read_text().replace("memoryMib: 1000", "memoryMib: 450"))
    done = ensemblectl("plan", manifest)
    assert done.returncode == 70
    assert "big" in done.stderr
    assert "50 MiB" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["plan"], 2, "Missing argument"),
        (["plan", "x.yaml", "-o", "xml"], 2, "xml"),
        (["dance"], 2, "dance"),
        (["bench", "{url}", "--connections", "0"], 2, "connections"),
        (["plan", "x.yaml", "--what-if", "devices=2xA100"], 2, "expected e.g. devices=+2xA100"),
        (["plan", "x.yaml", "--what-if", "+2xA100"], 2, "expected e.g. devices=+2xA100"),
        (["plan", "x.yaml", "--what-if", "devices=+1xA", "--measure"], 2, "cannot be measured"),
        (["plan", "none.yaml"], 65, "none.yaml: No such file"),
        (["plan", "/"], 65, "/: Is a directory"),
        (["bench", "{url}"], 74, "cannot connect to {url}"),
        (["bench", "127.0.0.1:8000"], 65, "expected http://HOST:PORT or a manifest file"),
        (["bench", "ftp://host"], 65, "expected http://HOST:PORT"),
        (["predict", "{url}", "--data", "none.npy"], 65, "none.npy: No such file"),
    ],
)
def test_failure_prints_message_and_sets_exit_code(
    ensemblectl: Run, closed_url: str, arguments: list[str], code: int, message: str
) -> None:
    done = ensemblectl(*(argument.format(url=closed_url) for argument in arguments))
    assert done.returncode == code
    assert done.stdout == ""
    assert message.format(url=closed_url) in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("command", ["up", "plan", "profile", "predict", "bench"])
def test_command_help_has_examples(ensemblectl: Run, command: str) -> None:
    done = ensemblectl(command, "--help")
    assert done.returncode == 0
    assert "Examples" in done.stdout
    assert f"ensemblectl {command} " in done.stdout


def test_main_imports_no_heavy_library() -> None:
    code = (
        "import sys, ensemblectl.cli.main\n"
        "heavy = {'torch', 'scipy', 'numpy', 'pydantic', 'yaml', 'ruamel.yaml', 'rich', 'kopf', 'kubernetes'}\n"
        "print(sorted(heavy & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


@pytest.mark.lengthy
def test_planning_never_imports_torch(manifest: Path, tmp_path: Path) -> None:
    code = (
        "import sys\n"
        "from pathlib import Path\n"
        "from ensemblectl.cli.commands.plan import show_plan\n"
        "from ensemblectl.cli.output import OutputFormat as Output\n"
        "choices = {'measure': False, 'seconds': 60, 'change': {}, 'page': None, 'output': Output.JSON}\n"
        f"show_plan(Path({str(manifest)!r}), [], **choices)\n"
        "sys.exit('torch' in sys.modules or 'onnxruntime' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, cwd=tmp_path).returncode == 0


def test_unwritable_html_path_fails_early(ensemblectl: Run, tmp_path: Path) -> None:
    for command in ("plan", "partition"):
        done = ensemblectl(command, tmp_path / "absent", "--html", tmp_path / "no" / "page.html")
        assert done.returncode == 65 and f"there is no folder {tmp_path / 'no'}" in done.stderr


def test_plan_is_printed_if_explanation_is_interrupted(
    manifest: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(plan_tables, "explanation_document", interrupted)
    monkeypatch.setattr(plan_tables, "render_explanation", interrupted)
    for output in (OutputFormat.TABLE, OutputFormat.JSON):
        with pytest.raises(KeyboardInterrupt):
            plan_command.show_plan(manifest, [], measure=False, seconds=math.inf, change={}, page=None, output=output)
        assert "big" in capsys.readouterr().out


@pytest.mark.parametrize(("rule", "warnings"), [("Median", 1), ("WeightedMean", 0)])
def test_weights_that_the_rule_ignores_get_a_warning(
    ensemblectl: Run, manifest: Path, rule: str, warnings: int
) -> None:
    text = manifest.read_text().replace("{name: big, ", "{name: big, weight: 9, ")
    manifest.write_text(text.replace("  inputs:", f"  combination: {{rule: {rule}}}\n  inputs:"))
    done = ensemblectl("plan", manifest)
    assert (done.returncode, done.stderr.count("ignores the weights (big 9, small 1)")) == (0, warnings)
