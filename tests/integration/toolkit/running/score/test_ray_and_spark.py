"""The Ray Data and Spark examples of the Python API page, run in local mode and compared with `ensemblectl score`.

Both are installed once into `~/.cache/ensembles`, and run in a network namespace that has only loopback.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
import onnx
import pandas as pd
import pytest
import yaml
from onnx import TensorProto, helper, numpy_helper

from support.doc_examples import blocks
from support.third_party import provide_ray, provide_spark

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

PYTHONS = {"ray": provide_ray, "spark": provide_spark}
COLUMNS = ["age", "income", "debt", "visits"]
ROWS = 20_000

RAY_PROGRAM = """
import numpy as np, pandas as pd, ray
from ensemblectl import Ensemble

ray.init(num_cpus=2, include_dashboard=False, object_store_memory=2**28)
dataset = ray.data.read_parquet("rows")
nodes = cores_per_node = 1
EXAMPLE
rows = scores.take_all()
pd.DataFrame({"id": [row["id"] for row in rows], "score": [row["y"][1] for row in rows]}).to_parquet("ray.parquet")
ray.shutdown()
"""
SPARK_PROGRAM = """
from pyspark.sql import SparkSession
from ensemblectl import Ensemble

spark = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false").getOrCreate()
table = spark.read.parquet("rows")
EXAMPLE
scores.write.parquet("spark.parquet")
spark.stop()
"""


def write_member(path: Path, seed: int) -> None:
    weights = np.random.default_rng(seed).normal(size=(4, 2)).astype(np.float32)
    nodes = [helper.make_node("MatMul", ["x", "w"], ["z"]), helper.make_node("Softmax", ["z"], ["y"])]
    x = helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", 4])
    y = helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 2])
    graph = helper.make_graph(nodes, "m", [x], [y], [numpy_helper.from_array(weights, "w")])
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the ensemble, its profiles, the rows, and their scores from `ensemblectl score`."""
    folder = tmp_path_factory.mktemp("frameworks")
    for seed in range(2):
        write_member(folder / f"m{seed}.onnx", seed)
    spec = {
        "members": [
            {"name": f"m{i}", "model": {"uri": f"file://./m{i}.onnx", "format": "ONNX"}, "batchSizes": [256]}
            for i in range(2)
        ],
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4], "columns": COLUMNS}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [2]}],
        "devices": {"kinds": ["CPU"], "max": 1},
    }
    head = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "risk"}}
    (folder / "ensemble.yaml").write_text(yaml.safe_dump(head | {"spec": spec}))

    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.normal(size=(ROWS, 3)), columns=COLUMNS[:3])
    rows["visits"] = pd.array(rng.integers(0, 5, ROWS), "Int64")
    rows.loc[::1000, "visits"] = None
    rows = rows.assign(id=2**60 + rng.permutation(ROWS), note="unused")
    (folder / "rows").mkdir()
    rows[: ROWS // 2].to_parquet(folder / "rows/0.parquet", index=False)
    rows[ROWS // 2 :].to_parquet(folder / "rows/1.parquet", index=False)

    def run(command: str) -> bytes:
        program = Path(sys.executable).with_name("ensemblectl")
        environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache")}
        return subprocess.check_output([program, *command.split()], cwd=folder, env=environment)

    (folder / "profiles.yaml").write_bytes(run("profile ensemble.yaml -o yaml"))
    run("score ensemble.yaml --profiles profiles.yaml --data rows --id id --out scores")
    return folder


def run_example(name: str, program: str, marker: str, folder: Path) -> None:
    (example,) = (x.text for x in blocks("python") if x.page.endswith("python-api.md") and marker in x.text)
    (folder / f"run_{name}.py").write_text(program.replace("EXAMPLE", example.replace("/shared/", f"{folder}/")))
    python = PYTHONS[name]()
    # Without this file, Ray queries the metadata services of the clouds, even if usage statistics are off.
    (folder / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(folder),
        "XDG_CACHE_HOME": str(folder / "cache"),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # listen on loopback only
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_LOCAL_HOSTNAME": "localhost",
        "PYSPARK_PYTHON": str(python),
    }
    # The process namespace ends every daemon with the program.
    isolated = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with tempfile.TemporaryDirectory() as short_path:  # Ray's sockets need a short path
        command = [*isolated, "sh", "-c", 'ip link set lo up && "$0" "$1"', python, f"run_{name}.py"]
        environment["RAY_TMPDIR"] = short_path
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-6000:]


def assert_same_as_score(file: Path, folder: Path) -> None:
    expected = pd.read_parquet(folder / "scores").sort_values("id")
    scores = pd.read_parquet(file).sort_values("id")
    assert len(expected) == ROWS
    assert scores["id"].tolist() == expected["id"].tolist()
    np.testing.assert_allclose(scores["score"], np.stack(expected["y"])[:, 1], atol=1e-6)


def test_ray_data_example_equals_score(folder: Path) -> None:
    run_example("ray", RAY_PROGRAM, "map_batches", folder)
    assert_same_as_score(folder / "ray.parquet", folder)


def test_spark_example_equals_score(folder: Path) -> None:
    if shutil.which("java") is None and os.environ.get("CI") != "true":
        pytest.skip("install the Debian package default-jre-headless")
    run_example("spark", SPARK_PROGRAM, "mapInPandas", folder)
    assert_same_as_score(folder / "spark.parquet", folder)
