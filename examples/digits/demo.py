"""Trains five members unless they exist, serves them as an ensemble, and reports accuracy and throughput.

`ensemblectl init` generates the manifest from the model files. The remaining steps are the same as in a cluster:
profiles, plan, RuntimeConfig, runtime. Exits with code 1 unless the ensemble beats every member.
"""

from __future__ import annotations

import argparse
import io
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import yaml
from client import infer
from report import Accuracies, Findings, accuracy, cascade, report
from rich.console import Console
from serving import ENSEMBLECTL, serving

HERE = Path(__file__).parent
OUTPUT = "probabilities"
IMAGES_A_REQUEST = 256
DRAWING_WIDTH = 88


def main() -> int:
    arguments = _arguments()
    manifest, held_out = arguments.models / "ensemble.yaml", arguments.models / "held-out.npz"
    if not held_out.exists():
        _log_step("training the members")
        script = "train_torch.py" if arguments.torch else "train.py"
        subprocess.run([sys.executable, HERE / script, "--out", arguments.models], check=True)
    if not manifest.exists():
        write_manifest(arguments.models, manifest)
    findings = measure(manifest, held_out)
    Console().print(report(findings))
    if arguments.cascade:
        Console().print(cascade(evaluate(manifest, held_out)))
    if arguments.svg:
        drawing = Console(record=True, width=DRAWING_WIDTH, file=io.StringIO())
        drawing.print(accuracy(findings.accuracies))  # the other results depend on the machine
        drawing.save_svg(str(arguments.svg), title="make demo")
    return 0 if findings.accuracies.ensemble_is_best else 1


def write_manifest(models: Path, manifest: Path) -> None:
    """Generate the manifest from the model files."""
    command = ["ensemblectl", "init", str(models), "--name", "digits", "--rule", "SoftVote"]
    _log_step(f"{' '.join(command)} > {manifest}")
    try:
        with manifest.open("w") as file:
            subprocess.run([ENSEMBLECTL, *command[1:]], stdout=file, check=True)
    except BaseException:
        manifest.unlink()
        raise


def measure(manifest: Path, held_out: Path) -> Findings:
    """Serve a manifest, score it on the held-out images, run a load test, and stop it."""
    members = yaml.safe_load(manifest.read_text())["spec"]["members"]
    images = np.load(held_out)
    _log_step(f"ensemblectl up {manifest}")
    with serving(manifest) as served:
        _log_step(f"predicting {len(images['digit'])} held-out images, then ensemblectl bench {served.url}")
        right = {name: hits / len(images["digit"]) for name, hits in _hits(served.address, images).items()}
        rows_per_second = _throughput(served.url)
    _log_step("stopped; no process, socket or shared memory is left")
    accuracies = Accuracies(
        images=len(images["digit"]),
        ensemble=right[OUTPUT],
        members={member["name"]: right[f"{OUTPUT}@{member['name']}"] for member in members},
        formats={member["name"]: member["model"]["format"] for member in members},
    )
    return Findings(accuracies, served.plan, rows_per_second)


def evaluate(manifest: Path, held_out: Path) -> dict[str, Any]:
    """Return the report of `ensemblectl evaluate` on the held-out images."""
    command = ["ensemblectl", "evaluate", str(manifest), "--data", str(held_out), "--labels", "digit"]
    _log_step(" ".join(command))
    run = subprocess.run([ENSEMBLECTL, *command[1:], "-o", "json"], stdout=subprocess.PIPE, check=True)
    found: dict[str, Any] = json.loads(run.stdout)
    return found


def _hits(address: tuple[str, int], images: dict[str, Any]) -> dict[str, int]:
    """Count the correctly classified images for the ensemble's output and for each member's."""
    hits: dict[str, int] = {}
    for start in range(0, len(images["digit"]), IMAGES_A_REQUEST):
        rows = slice(start, start + IMAGES_A_REQUEST)
        for name, probabilities in infer(address, "digits", images["image"][rows]).items():
            right = probabilities.argmax(axis=-1) == images["digit"][rows]
            hits[name] = hits.get(name, 0) + int(right.sum())
    return hits


def _throughput(url: str) -> float:
    """Measure rows per second with `ensemblectl bench`."""
    bench = [str(ENSEMBLECTL), "bench", url, "--rows", str(IMAGES_A_REQUEST), "-o", "json"]
    run = subprocess.run(bench, stdout=subprocess.PIPE, check=True)
    return float(json.loads(run.stdout)["rowsPerSecond"])


def _log_step(message: str) -> None:
    Console(stderr=True, highlight=False).print(f"[bold blue]▶[/] {message}", soft_wrap=True)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--torch", action="store_true", help="train neural networks with torch instead")
    parser.add_argument(
        "--models", type=Path, help="folder of the models (default: examples/digits/build, or build/digits-torch)"
    )
    parser.add_argument("--cascade", action="store_true", help="also report what a cascade would save")
    parser.add_argument("--svg", type=Path, help="also save the accuracy table as an SVG file")
    arguments = parser.parse_args()
    if arguments.models is None:
        arguments.models = HERE.parents[1] / "build" / "digits-torch" if arguments.torch else HERE / "build"
    return arguments


if __name__ == "__main__":
    try:
        sys.exit(main())
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)  # the subprocess has printed its error
