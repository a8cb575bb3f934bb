"""Imports, serves and verifies a predictor in an environment that has AutoGluon."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from support.autogluon_predictors import REQUIREMENT, provide_autogluon
from support.testbed.processes import free_ports, wait_for

TOLERANCE = 1e-5
PREDICT = """
import json, sys
import pandas
from ensemblectl import Ensemble

rows = pandas.read_csv(sys.argv[1])
with Ensemble.load("ensemble.yaml") as ensemble:
    results = [ensemble.predict(rows), ensemble.predict(rows[:1])]
print(json.dumps([{name: values.tolist() for name, values in own.items()} for own in results], default=bytes.decode))
"""


@dataclass(frozen=True)
class Workspace:
    """A user's folder, and the predictor that is imported there."""

    folder: Path
    trained: Path
    requirement: str = REQUIREMENT

    def run(self, program: str, *arguments: str | Path, exit_code: int = 0) -> subprocess.CompletedProcess[str]:
        environment = os.environ | {"XDG_CACHE_HOME": str(self.folder / "cache")}
        command = [provide_autogluon(self.requirement) / program, *arguments]
        done = subprocess.run(command, cwd=self.folder, env=environment, capture_output=True, text=True)
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done

    def init(self, *options: str, exit_code: int = 0) -> tuple[dict[str, Any], str]:
        """Return the spec and the messages."""
        arguments = ["init", self.trained / "predictor", "--allow-pickle", "--strict", "--verbose", *options]
        done = self.run("ensemblectl", *arguments, exit_code=exit_code)
        (self.folder / "ensemble.yaml").write_text(done.stdout)
        return (yaml.safe_load(done.stdout) or {}).get("spec", {}), done.stderr

    @contextmanager
    def serve(self, manifest: Path) -> Iterator[str]:
        """Run `ensemblectl up`, and yield its URL."""
        (port,) = free_ports(1)
        environment = os.environ | {"XDG_CACHE_HOME": str(self.folder / "cache")}
        command = [provide_autogluon(self.requirement) / "ensemblectl", "up", manifest, "--port", str(port)]
        log = self.folder / "up.log"
        with log.open("w") as file:
            server = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=file, stderr=file)
        try:
            wait_for(lambda: server.poll() is not None or "ensemblectl predict" in log.read_text(), "the server", 400)
            assert server.poll() is None, log.read_text()
            yield f"http://127.0.0.1:{port}"
        finally:
            server.terminate()
            server.wait(60)

    def verify(self, *options: str, exit_code: int = 0) -> str:
        data = ["--data", self.trained / "rows.csv", "--tolerance", str(TOLERANCE)]
        return self.run("ensemblectl", "verify", "ensemble.yaml", *data, *options, exit_code=exit_code).stdout

    def assert_verified(self, *options: str) -> None:
        """Require that `verify` has compared every row with AutoGluon, and that none exceeds the tolerance."""
        report = json.loads(self.verify("-o", "json", *options))
        (check,) = [check for check in report["transforms"] if check["member"] == "(ensemble)"]
        assert (report["result"], check["library"]) == ("match", "AutoGluon"), report
        outputs = [comparison["output"] for comparison in check["comparisons"]]
        assert outputs in (["probabilities", "label"], ["prediction"])
        for comparison in check["comparisons"]:
            assert (comparison["rows"], comparison["mismatchedRows"]) == (report["totalRows"], [])
            assert comparison["tolerance"] == TOLERANCE

    def assert_served_as_in_training(self, model: str) -> None:
        """Compare with the predictions for the DataFrame from which the CSV file was written."""
        expected = json.loads((self.trained / "expected.json").read_text())["models"][model]
        served, single = json.loads(self.run("python", "-c", PREDICT, self.trained / "rows.csv").stdout)
        name = "probabilities" if "probabilities" in expected else "prediction"
        values = np.reshape(expected[name], (len(expected[name]), -1))
        np.testing.assert_allclose(served[name], values, atol=TOLERANCE, rtol=TOLERANCE)
        np.testing.assert_allclose(single[name], values[:1], atol=TOLERANCE, rtol=TOLERANCE)
        if name == "probabilities":
            assert served["label"] == expected["prediction"]


def list_fallbacks(messages: str) -> list[str]:
    return [line.split()[0] for line in messages.splitlines() if "AutoGluon's own code" in line]
