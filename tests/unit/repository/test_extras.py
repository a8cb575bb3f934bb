"""An installation that lacks an extra names it in the error."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace

import onnxruntime
import pytest
from onnx import TensorProto, helper

from ensemble_runtime.commands.table import DEVICES
from ensemble_runtime.config import Listen
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.onnx import session
from ensemble_runtime.util.installation import suggest_extras
from ensemble_runtime.util.optional_dependencies import EXTRAS
from ensemblectl.clients.host.client import run_runtime_command
from support.stepped_pipeline import make_config

ROOT = Path(__file__).parents[3]
MODULES = {
    "autogluon.tabular": "autogluon",
    "grpcio": "grpc",
    "grpcio-reflection": "grpc_reflection",
    "nvidia-ml-py": "pynvml",
    "opentelemetry-exporter-otlp-proto-http": "opentelemetry",
    "opentelemetry-sdk": "opentelemetry",
    "pillow": "PIL",
    "prometheus-client": "prometheus_client",
    "protobuf": "google",
    "pyyaml": "yaml",
    "ruamel.yaml": "ruamel",
    "sentence-transformers": "sentence_transformers",
}
"""The import names of packages, where they differ from the distribution names."""


def run(program: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("entry", "module", "extra"),
    [
        ("ensemblectl.__main__:ensemblectl", "typer", "cli"),
        ("ensemblectl.__main__:kubectl_ensemble", "typer", "cli"),
        ("ensemble_operator.entry_points:ensemble_operator", "kopf", "operator"),
    ],
)
def test_a_command_names_the_extra_that_it_lacks(entry: str, module: str, extra: str) -> None:
    absent = f"import sys; sys.modules['{module}'] = None; sys.argv = ['x', 'status']"
    done = run(f"{absent}; import pkgutil; pkgutil.resolve_name({entry!r})()")
    assert done.returncode == 1 and done.stderr.count("\n") == 1
    assert f"{module} is not installed; {suggest_extras(extra)}" in done.stderr


def test_runtime_names_missing_extra(tmp_path: Path) -> None:
    config = make_config().model_copy(update={"listen": Listen(host="127.0.0.1", port=0)})
    (file := tmp_path / "config.json").write_text(config.model_dump_json(by_alias=True))
    absent = f"import sys; sys.modules['uvloop'] = None; sys.argv = ['x', 'serve', '{file}']"
    done = run(f"{absent}; from ensemble_runtime.__main__ import main; sys.exit(main())")
    assert done.returncode == 1 and f"uvloop is not installed; {suggest_extras('runtime')}" in done.stderr


@pytest.mark.lengthy
def test_model_format_names_missing_extra(tmp_path: Path) -> None:
    file = tmp_path / "model.onnx"
    file.touch()
    absent = "import sys; sys.modules['onnx'] = None; from pathlib import Path"
    read = f"read_signature(Path({str(file)!r}), ModelFormat.ONNX)"
    done = run(f"{absent}; from ensemble_runtime.models.backends.registry import *; {read}")
    assert done.stderr.endswith(f"ONNX needs a package: onnx is not installed; {suggest_extras('runtime')}\n")


@pytest.mark.parametrize(("python", "remedy"), [((3, 13), "tokenizers"), ((3, 14), "use Python 3.11 to 3.13")])
def test_graph_with_custom_operators_names_a_remedy_that_works(
    python: tuple[int, int], remedy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = helper.make_node("StringUpper", ["x"], ["y"], domain="ai.onnx.contrib")
    x, y = (helper.make_tensor_value_info(name, TensorProto.STRING, ["rows"]) for name in "xy")
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid("ai.onnx.contrib", 1)]
    model = helper.make_model(helper.make_graph([node], "upper", [x], [y]), opset_imports=opsets, ir_version=9)
    options = onnxruntime.SessionOptions()
    monkeypatch.setitem(sys.modules, "onnxruntime_extensions", None)
    monkeypatch.setattr(session, "sys", SimpleNamespace(version_info=python))

    with pytest.raises(ModelInvalidError, match="onnxruntime-extensions") as caught:
        session.retry_with_extensions(options, lambda: onnxruntime.InferenceSession(model.SerializeToString(), options))

    assert remedy in str(caught.value)


def test_local_file_does_not_shadow_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "pydantic.py").write_text("raise AssertionError('not this one')")
    monkeypatch.chdir(tmp_path)
    ((first, *_),) = run_runtime_command(DEVICES, None)
    assert first.name


def test_every_package_of_these_extras_is_known() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    extras["runtime"] += extras["server"]
    extras["cli"] += extras["cli-core"]
    for extra, modules in EXTRAS.items():
        packages = {package.partition(">")[0] for package in extras[extra] if not package.startswith("ensemblectl")}
        known = {module for others in EXTRAS.values() for module in others}
        assert {MODULES.get(package, package) for package in packages} <= known
        assert {*modules} <= {MODULES.get(package, package) for package in packages}


@pytest.mark.lengthy
@pytest.mark.parametrize("module", ["ensemblectl.cli.main", "ensemble_operator.controller", "ensemble_runtime"])
def test_each_command_prints_version(module: str) -> None:
    command = [sys.executable, "-m", module, "--version"]
    assert subprocess.run(command, capture_output=True, text=True, timeout=60).stdout == f"{version('ensemblectl')}\n"


@pytest.mark.lengthy
def test_the_operators_help_lists_its_settings() -> None:
    command = [sys.executable, "-m", "ensemble_operator.controller", "--help"]
    told = subprocess.run(command, capture_output=True, text=True, timeout=60).stdout
    assert "ENSEMBLES_RESYNC_SECONDS\n    Seconds" in told and "ENSEMBLES_RUNTIME_IMAGE_ONNX" in told


def test_commands_compute_in_one_thread() -> None:
    """OpenBLAS threads make planning for low latency six times slower."""
    command = "from ensemblectl.__main__ import ensemblectl; import sys; sys.argv = ['x', '--version']"
    threads = "import numpy, threadpoolctl; print({pool['num_threads'] for pool in threadpoolctl.threadpool_info()})"
    done = run(f"{command}\ntry:\n    ensemblectl()\nexcept SystemExit:\n    {threads}")
    assert done.stdout.splitlines()[-1] == "{1}", done.stderr
