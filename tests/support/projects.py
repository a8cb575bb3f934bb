"""Writes small projects, saves them from their source, and runs them in plain Python without the product."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass
class Project:
    """A folder of source code, with a home folder of its own."""

    root: Path
    variables: dict[str, str] = field(default_factory=dict)

    def write(self, files: Mapping[str, str]) -> None:
        """Write texts, by their paths relative to the project."""
        for name, text in files.items():
            path = self.root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(textwrap.dedent(text).lstrip("\n"))

    def write_records(self, name: str, records: Sequence[Any]) -> None:
        self.write({name: "".join(json.dumps(record) + "\n" for record in records)})

    def run(self, *arguments: Any) -> subprocess.CompletedProcess[str]:
        """Run Python in the project's folder."""
        command = [sys.executable, *map(str, arguments)]
        return subprocess.run(command, cwd=self.root, env=os.environ | self.variables, capture_output=True, text=True)

    def evaluate(self, code: str) -> Any:
        """Run some code, and return the JSON of its last line of output, if it has any."""
        done = self.run("-c", textwrap.dedent(code))
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout.splitlines()[-1]) if done.stdout else None

    def predict(self, records: Sequence[Any], module: str = "infer") -> list[Any]:
        """Return the results of the project's own function."""
        return self.evaluate(f"import json, {module}; print(json.dumps(list(map({module}.predict, {records!r}))))")

    def try_save(self, folder: Any, *options: Any, predict="infer:predict", data="records.jsonl"):
        return self.run("-P", "-m", "ensemblectl", "save", folder, "--predict", predict, "--data", data, *options)

    def save(self, folder: Any, *options: Any, **arguments: Any) -> str:
        """Run `ensemblectl save`, and return its report."""
        done = self.try_save(folder, *options, **arguments)
        assert done.returncode == 0, done.stderr
        return done.stderr


def write_scaled_project(root: Path, slope: float, *, has_log: bool = False) -> Project:
    """Write, or retrain, a project with two folds and a large table that no training changes.

    Its log is a side effect, which rules out a live analysis.
    """
    project = Project(root)
    project.write(
        {
            "infer.py": f"""
                import glob, pickle, time
                import numpy as np

                folds = [pickle.load(open(path, "rb")) for path in sorted(glob.glob("weights/*.pkl"))]
                offsets = np.load("offsets.npy", mmap_mode="r")

                def predict(record):
                    if {has_log}:
                        with open("requests.log", "a") as log:
                            print(record, file=log)
                    price = np.mean([fold.predict([[record["x"]]])[0] for fold in folds]) + offsets[7]
                    return {{"price": float(price), "timestamp": int(time.time())}}
                """,
            "weights/README": "Two folds.",
        }
    )
    project.write_records("records.jsonl", [{"x": row + 0.5} for row in range(8)])
    project.evaluate(
        f"""
        import os, pickle
        import numpy as np
        from sklearn.linear_model import LinearRegression

        if not os.path.exists("offsets.npy"):
            np.save("offsets.npy", np.linspace(0, 1, 2**18))
        for fold in range(2):
            model = LinearRegression().fit([[0.0], [1.0]], [fold, {slope}])
            model.history_ = np.full(2**18, {slope} + fold)
            pickle.dump(model, open(f"weights/{{fold}}.pkl", "wb"))
        """
    )
    return project
