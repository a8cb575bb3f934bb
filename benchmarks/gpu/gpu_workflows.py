"""Benchmarks the ensembles that `ensemblectl init --image` and `--text` generate, with and without engines.

It runs the documented commands, `init` and `up`, so it needs the extras cli, gpu and tokenizers.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import warnings
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import torch
import yaml
from torch import nn

from benchmarks.gpu.gpu_load import responses_per_second
from benchmarks.gpu.gpu_models import ARCHITECTURES, VOCABULARY
from benchmarks.gpu.gpu_sides import find_device
from benchmarks.harness.common import RESULTS, Report, progress, publish
from benchmarks.harness.load import Target, infer
from benchmarks.harness.servers import ask, free_port, start_up

WORKFLOWS = ("image", "image-any", "text")
ANY_IMAGE = {"name": "image", "datatype": "UINT8", "shape": [-1, -1, 3]}
"""The input of a request to an ensemble with the transform Photo."""
HEADER = ("workflow", "rows/s", "engines", "rows/s without engines", "ratio")
MEMBERS, ROWS, CONNECTIONS, POSITIONS = 3, 8, 32, 128
STARTUP_TIMEOUT = 300.0
"""Seconds for profiling and startup."""
_CLI = ("-m", "ensemblectl")


class TextClassifier(nn.Module):
    """A transformer encoder whose ONNX export keeps the sequence length variable."""

    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.words, self.places = nn.Embedding(VOCABULARY, width), nn.Embedding(POSITIONS, width)
        self.attention = nn.ModuleList(nn.Linear(width, 3 * width) for _ in range(layers))
        self.feed_forward = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))
            for _ in range(layers)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 2), nn.Softmax(-1))

    def forward(self, input_ids: torch.Tensor, attention_mask: torch.Tensor) -> torch.Tensor:
        # From a lookup of `arange`, ONNX Runtime would compute a slice's step on the GPU, which the stubs cannot do.
        x = self.words(input_ids) + self.places.weight[: input_ids.shape[1]]
        mask = attention_mask.float()
        for attention, feed_forward in zip(self.attention, self.feed_forward, strict=True):
            query, key, value = attention(x).chunk(3, -1)
            scores = query @ key.transpose(1, 2) / self.words.embedding_dim**0.5 + 1e4 * (mask[:, None] - 1)
            x = x + scores.softmax(-1) @ value
            x = x + feed_forward(x)
        return self.head((x * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))


def write_models(folder: Path, *, is_text: bool, small: bool) -> list[str]:
    """Export members with random weights, each into its own folder, unless they exist."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    homes = [folder / f"{'text' if is_text else 'image'}-{i}" for i in range(MEMBERS)]
    for seed, home in ((seed, home) for seed, home in enumerate(homes) if not home.exists()):
        home.mkdir()
        torch.manual_seed(seed)
        if is_text:
            net: nn.Module = TextClassifier(*((16, 1) if small else (768, 6)))
            example = dict.fromkeys(("input_ids", "attention_mask"), torch.ones(2, 8, dtype=torch.int64))
            example = {name: values.clone() for name, values in example.items()}
            words = {"[PAD]": 0, "[UNK]": 1} | {f"w{i}": i for i in range(2, VOCABULARY)}
            tokenizer = Tokenizer(models.WordLevel(words, unk_token="[UNK]"))
            tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
            tokenizer.save(str(home / "tokenizer.json"))
        else:
            net = nn.Sequential(ARCHITECTURES["small-cnn" if small else "resnet50"](), nn.Softmax(-1))
            example = {"pixels": torch.randn(4, 3, *[32 if small else 224] * 2)}
            with torch.no_grad():
                for _ in range(1 if small else 20):  # calibrates the batch norms
                    net.train()(example["pixels"])
        axes = {name: {0: "rows", 1: "tokens"} if is_text else {0: "rows"} for name in example} | {"y": {0: "rows"}}
        names = {"input_names": list(example), "output_names": ["y"], "dynamic_axes": axes}
        torch.onnx.export(net.eval(), tuple(example.values()), home / "model.onnx", dynamo=False, **names)
    return [home.name for home in homes]


def generate_manifest(workflow: str, folder: Path, *, small: bool) -> dict[str, Any]:
    """Return the manifest that `ensemblectl init` prints.

    Raises:
        RuntimeError: The command failed.
    """
    size = "any" if workflow == "image-any" else "32" if small else "224"
    options = ("--text",) if workflow == "text" else ("--image", size, "--normalize", "ImageNet")
    homes = write_models(folder, is_text=workflow == "text", small=small)
    command = [sys.executable, *_CLI, "init", *homes, "--name", "ensemble", *options]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"init: {done.stderr.strip().splitlines()[-1]}")
    manifest: dict[str, Any] = yaml.safe_load(done.stdout)
    return manifest


def build_request(base: str, spec: dict[str, Any], *, small: bool) -> Target:
    """Return a request with random images, or with texts of different lengths."""
    random = np.random.default_rng(0)
    if spec["datatype"] != "BYTES":
        shape = [size if size > 0 else 40 if small else 320 for size in spec["shape"]]
        return infer(base, "ensemble", random.integers(0, 256, (ROWS, *shape), np.uint8), "UINT8", spec["name"])
    texts = [" ".join(f"w{i}" for i in random.integers(2, VOCABULARY, n)) for n in random.integers(8, 100, ROWS)]
    body = {"inputs": [{"name": spec["name"], "datatype": "BYTES", "shape": [ROWS, 1], "data": texts}]}
    return Target(f"{base}/v2/models/ensemble/infer", {"Content-Type": "application/json"}, json.dumps(body).encode())


def measure(manifest: dict[str, Any], folder: Path, seconds: float, *, small: bool) -> tuple[float, str]:
    """Serve a manifest with `ensemblectl up`, and return its rows/s and the engines in use afterwards."""
    file, port = folder / "ensemble.yaml", free_port()
    file.write_text(json.dumps(manifest))
    base, environment = f"http://127.0.0.1:{port}", {"XDG_CACHE_HOME": str(folder / "cache")}
    request_input = ANY_IMAGE if "transforms" in manifest["spec"] else manifest["spec"]["inputs"][0]
    target = build_request(base, request_input, small=small)
    with closing(start_up(file, port, environment=environment)) as server:
        server.first_answer(target, STARTUP_TIMEOUT)
        rate = ROWS * responses_per_second(target, 4 if small else CONNECTIONS, seconds, 1.0, 1)
        (stats,) = json.loads(ask(Target(f"{base}/v2/models/stats", {}, b""), 10))["model_stats"]
    return rate, ", ".join(sorted({engine for cell in stats["cells"] for engine in cell["engines"]}))


def compare(workflow: str, folder: Path, options: argparse.Namespace) -> list[str]:
    """Return the table row of a workflow."""
    progress(f"workflow {workflow}")
    small = options.small or options.device == "cpu"
    try:
        manifest = generate_manifest(workflow, folder, small=small)
        manifest["spec"]["devices"] = {"kinds": ["CPU" if options.device == "cpu" else "GPU"], "max": 1}
        for member in manifest["spec"]["members"]:
            member["batchSizes"] = [ROWS if small else 32]  # one size shortens profiling
        rate, engines = measure(manifest, folder, options.seconds, small=small)
        for member in manifest["spec"]["members"]:
            member["engines"] = {"disable": ["*"]}
        reference, _ = measure(manifest, folder, options.seconds, small=small)
    except (RuntimeError, OSError) as error:
        return [workflow, f"not measured: {' '.join(str(error).replace('|', '/').split())}", "", "", ""]
    return [workflow, f"{rate:,.0f}", engines, f"{reference:,.0f}", f"{rate / reference:.2f}" if reference else ""]


def main() -> None:
    """Run from the command line. The other options of gpu.py are ignored, so that both accept the same ARGS."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda", help="cpu: small models on CPU")
    parser.add_argument("--small", action="store_true", help="small models, to check that the benchmark works")
    parser.add_argument("--workflows", nargs="*", choices=WORKFLOWS, default=WORKFLOWS, help="default: all")
    parser.add_argument("--seconds", type=float, default=5, help="duration of each timed run (default 5)")
    parser.add_argument("--record", nargs="?", const="", help="write benchmarks/results/gpu_workflows.md")
    options, _ = parser.parse_known_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the servers are stopped
    warnings.filterwarnings("ignore")
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    device = find_device(options.device)
    with tempfile.TemporaryDirectory() as folder:
        rows = [
            compare(workflow, Path(folder), options) if device else [workflow, "not measured: no GPU", "", "", ""]
            for workflow in options.workflows
        ]
    is_full_size = not options.small and options.device == "cuda"
    models = "ResNet-50s, or encoders of six layers and width 768," if is_full_size else "small models"
    method = (
        f"{'On one ' + device['type'] if device else 'There was no GPU'}. {MEMBERS} {models} with random weights, as "
        f"FP32 ONNX files; {ROWS} rows per request. Without engines, every member has `engines: {{disable: ['*']}}`. "
        f"One run of {options.seconds:g} s each, with the client on the same machine."
    )
    is_recorded = options.record is not None and device is not None and is_full_size
    file = RESULTS / "gpu_workflows.md" if is_recorded else None
    publish("gpu_workflows.py", Report(method, HEADER, rows), file=file)


if __name__ == "__main__":
    main()
