"""The package in examples/plugin adds a format, an engine, a rule and an integration to an unchanged project."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

EXAMPLE = Path(__file__).parents[5] / "examples" / "plugin"
ACCEPT_WITHOUT_MODEL_LIBRARIES = """
import sys
sys.modules.update(dict.fromkeys(["onnx", "onnxruntime", "torch", "aiohttp"]))
from ensemble_operator.api.manifest import load_manifest
load_manifest(sys.stdin.read(), folder="/")
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder into which a copy of the example has been installed, offline."""
    folder = tmp_path_factory.mktemp("plugin")
    source = shutil.copytree(EXAMPLE, folder / "source")
    options = ["--offline", "--no-cache", "--no-deps", "--no-build-isolation", "--python", sys.executable]
    install = [sys.executable, "-m", "uv", "pip", "install", *options, "--target", folder / "site", source]
    subprocess.run(install, check=True, timeout=120)
    return folder / "site"


@pytest.fixture
def installed(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)


@pytest.mark.usefixtures("installed")
def test_ensemble_is_served_with_plugin_format_engine_and_rule(serve, config, tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    weights, rows = random.random((3, 4, 3), "f4"), random.random((5, 4), "f4")
    weights[:, 1] = 0
    for i, matrix in enumerate(weights):
        np.savez(tmp_path / f"m{i}.npz", weights=matrix, bias=np.ones(3, "f4"))
    config["members"] = [
        {"name": f"m{i}", "model": {"uri": (tmp_path / f"m{i}.npz").as_uri(), "format": "Npz"}} for i in range(3)
    ]
    config["members"][0]["engines"] = {"pin": ["linear.cpu.pruned"]}  # timing would decide otherwise
    config["members"][0]["model"]["sha256"] = hashlib.sha256((tmp_path / "m0.npz").read_bytes()).hexdigest()
    config["cells"] = [{"device": "cpu", "member": f"m{i}", "batchSize": 8} for i in range(3)]
    config["combination"]["rule"] = "Midrange"
    members = rows @ weights + 1
    server = serve(config)
    np.testing.assert_allclose(server.infer(rows), (members.min(axis=0) + members.max(axis=0)) / 2, rtol=1e-5)
    engines = server.metric("ensemble_cell_engine")
    assert any('member="m0"' in labels and "linear.cpu.pruned" in labels for labels in engines), engines


@pytest.mark.usefixtures("installed")
def test_example_passes_its_conformance_checks(site: Path) -> None:
    source = site.parent / "source"
    subprocess.run([sys.executable, "-m", "pytest", "-q", "test_conformance.py"], cwd=source, check=True, timeout=120)


@pytest.mark.usefixtures("installed")
def test_bag_is_imported_and_verified_by_the_integration(tmp_path: Path) -> None:
    environment = os.environ | {"XDG_CACHE_HOME": str(tmp_path / "cache")}

    def run(*arguments: object) -> subprocess.CompletedProcess[str]:
        command = [Path(sys.executable).with_name("ensemblectl"), *arguments]
        return subprocess.run(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True, timeout=200)

    manifest = tmp_path / "ensemble.yaml"
    manifest.write_text(run("init", EXAMPLE / "example.bag").stdout)
    np.save(tmp_path / "rows.npy", np.random.default_rng(0).random((8, 2), "f4"))

    report = json.loads(run("verify", manifest, "--data", "rows.npy", "-o", "json").stdout)
    assert (report["result"], report["transforms"][0]["library"]) == ("match", "LinearBag")

    manifest.write_text(manifest.read_text().replace("rule: Mean", "rule: Median"))
    assert run("verify", manifest, "--data", "rows.npy").returncode == 79


def test_example_imports_only_the_stable_modules() -> None:
    for file in EXAMPLE.glob("*.py"):
        imported = re.findall(r"^\s*(?:from|import) (ensemble(?:_|ctl)\S*)", file.read_text(), re.MULTILINE)
        assert imported and set(imported) <= {"ensemble_runtime.plugins", "ensemblectl.plugins"}


def test_stable_module_imports_no_heavy_library() -> None:
    heavy = {"aiohttp", "grpc", "onnx", "onnxruntime", "openvino", "pandas", "PIL", "scipy", "sklearn", "torch"}
    code = "import sys; from ensemble_runtime.plugins import *; print(*sys.modules)"
    assert not heavy & set(subprocess.check_output([sys.executable, "-c", code], text=True).split())


@pytest.mark.usefixtures("installed")
def test_operator_accepts_plugin_without_model_libraries(config) -> None:
    spec = {
        "members": [{"name": "m", "model": {"uri": "file:///m.npz", "format": "Npz"}}],
        "inputs": config["inputs"],
        "outputs": config["outputs"],
        "combination": {"rule": "Midrange"},
    }
    manifest = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "e"}}
    command = [sys.executable, "-c", ACCEPT_WITHOUT_MODEL_LIBRARIES]
    subprocess.run(command, input=json.dumps(manifest | {"spec": spec}), text=True, check=True, timeout=60)


def test_runtime_exits_if_plugin_rule_is_not_installed(serve, config) -> None:
    config["combination"]["rule"] = "Midrange"
    server = serve(config)
    assert server.process.wait(60) == 65
    assert "combination.rule: got 'Midrange', expected one of Mean" in server.log.read_text()
