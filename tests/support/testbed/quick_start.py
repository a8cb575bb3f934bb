"""Runs the kubectl and ensemblectl commands of docs/start/kubernetes.md verbatim, on real nodes."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import urllib3
from numpy.typing import NDArray

from support.doc_examples import KIND_TUTORIAL, tutorial_commands
from support.stores import run_registry
from support.testbed.images import REPOSITORY
from support.testbed.machines import OUTSIDE_ADDRESS, Machines

DIGITS = REPOSITORY / "examples" / "digits"
KUBERNETES = REPOSITORY / "examples" / "kubernetes"
ENSEMBLE, OUTPUT = "digits", "probabilities"
MEMBERS = ("forest", "mlp", "qda")
SECONDS = 300.0
"""The longest that one command may take."""
IMAGES_A_REQUEST = 256
HEALTHY_CONDITIONS = {"Profiled": "True", "Planned": "True", "Ready": "True", "UpToDate": "True", "Degraded": "False"}

Answers = Mapping[str, NDArray[np.float32]]
"""Probabilities (images, 10), of the ensemble and of each of its members by name."""


@dataclass(frozen=True)
class HeldOut:
    """The images that no member has learned from.

    Attributes:
        pixels: Grey values (images, 64) from 0 to 16.
        digits: What each shows.
    """

    pixels: NDArray[np.float32]
    digits: NDArray[np.int64]

    def accuracy(self, probabilities: NDArray[np.float32]) -> float:
        """The share of images that are taken for the digit they show."""
        return float((probabilities.argmax(axis=1) == self.digits).mean())


class QuickStart:
    """One namespace in which the quick start is followed."""

    def __init__(self, machines: Machines, namespace: str, folder: Path = REPOSITORY) -> None:
        """Nothing is typed yet.

        Args:
            machines: The cluster.
            namespace: Where the user's kubeconfig leads.
            folder: Where the user stands: the repository, or what looks like it.
        """
        self.machines = machines
        self.namespace = namespace
        self.folder = folder
        self._models = folder / "examples" / "digits" / "build"
        self._environment = machines.environment(namespace)

    def train(self) -> None:
        """Train the members as `make demo` does, unless they exist."""
        if not all((self._models / name).exists() for name in ("held-out.npz", "forest.onnx")):
            subprocess.run([sys.executable, DIGITS / "train.py", "--out", self._models], check=True)

    @contextmanager
    def provide_registry(self) -> Iterator[None]:
        """Run the registry that the reader starts with Docker."""
        with tempfile.TemporaryDirectory() as folder, run_registry(Path(folder), OUTSIDE_ADDRESS, auth={}) as registry:
            self._environment["OCI_INSECURE_REGISTRIES"] = registry.host
            yield

    def follow(self, show: Callable[[str, str], None]) -> None:
        """Run the tutorial's commands, and pass each one to `show` with its output.

        Raises:
            subprocess.CalledProcessError: A command failed; `stderr` has the cause.
        """
        options = {"cwd": self.folder, "env": self._environment, "text": True}
        with ExitStack() as background:
            for line in commands():
                words = shlex.split(line, comments=True)
                if words[1] == "port-forward":
                    process = background.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, **options))
                    background.callback(process.terminate)
                    show(line, process.stdout.readline())  # it prints a line once it listens
                else:
                    shell = ["bash", "-o", "pipefail", "-c", line]
                    finished = subprocess.run(shell, capture_output=True, check=True, timeout=SECONDS, **options)
                    show(line, finished.stdout)

    def read_status(self) -> dict[str, Any]:
        """Return the ensemble's status."""
        printed = self.machines.plane.kubectl("get", "ie", ENSEMBLE, "-o", "json", namespace=self.namespace)
        return json.loads(printed)["status"]

    def clear(self) -> None:
        """Delete the ensemble."""
        self.machines.plane.kubectl("delete", "--ignore-not-found", "ie", ENSEMBLE, namespace=self.namespace)

    def held_out(self) -> HeldOut:
        """Return the held-out images."""
        found = np.load(self._models / "held-out.npz")
        return HeldOut(found["image"], found["digit"])

    def ask(self, held_out: HeldOut) -> Answers:
        """Send a request through the Service."""
        url = self.machines.service_url(self.namespace, ENSEMBLE)
        starts = range(IMAGES_A_REQUEST, len(held_out.digits), IMAGES_A_REQUEST)
        parts = [_ask(url, pixels) for pixels in np.split(held_out.pixels, starts)]
        return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}

    def compute(self, held_out: HeldOut) -> Answers:
        """Compute the outputs after the tutorial's last step, with only ONNX Runtime and numpy."""
        answers = {}
        options = onnxruntime.SessionOptions()
        options.log_severity_level = 3  # it warns about the unused initializers that skl2onnx writes
        for member in MEMBERS:
            session = onnxruntime.InferenceSession(self._models / f"{member}.onnx", options)
            (answers[member],) = session.run(None, {session.get_inputs()[0].name: held_out.pixels})
        median = np.median(list(answers.values()), axis=0)
        return {ENSEMBLE: median / median.sum(axis=1, keepdims=True), **answers}


def list_problems(status: Mapping[str, Any]) -> list[str]:
    """Return what keeps an ensemble with this status from being healthy."""
    problems = [f"REASON is {status['reason']}"] if status.get("reason") else []
    conditions = {condition["type"]: condition for condition in status.get("conditions", ())}
    for name, expected in HEALTHY_CONDITIONS.items():
        condition = conditions.get(name, {"status": "Unknown"})
        if condition["status"] != expected:
            problems.append(f"{name} is {condition['status']}: {condition.get('message', '')}")
    return problems


def _ask(url: str, pixels: NDArray[np.float32]) -> Answers:
    tensor = {"name": "image", "datatype": "FP32", "shape": pixels.shape, "data": pixels.ravel().tolist()}
    request = {"inputs": [tensor], "parameters": {"return_members": True}}
    response = urllib3.request("POST", f"{url}/v2/models/{ENSEMBLE}/infer", json=request, timeout=SECONDS)
    assert response.status == 200, response.data
    outputs = {}
    for output in response.json()["outputs"]:
        name = output["name"].removeprefix(f"{OUTPUT}@").replace(OUTPUT, ENSEMBLE)
        outputs[name] = np.array(output["data"], np.float32).reshape(output["shape"])
    return outputs


def commands() -> list[str]:
    """Return the tutorial's commands that follow the installation of the chart."""
    return [one.text for one in tutorial_commands(KIND_TUTORIAL) if one.program in ("kubectl", "ensemblectl")]
