"""Creates the environment of `make bench-papers`, with the library versions of the image that suits the GPUs.

It runs before anything is installed, so it imports only the standard library. The environment is separate from .venv,
whose ONNX Runtime has no CUDA provider.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
OUTPUT = ROOT / "build" / "papers"
VENV = OUTPUT / "venv"
EXTRAS = {"full": "gpu", "cuda12": "gpu-cuda12"}
"""The extra of each image. A test compares these constants with `config.capacity.gpu_support`."""
CUDA_13_DRIVER = 580
CUDA_13_CAPABILITY = 7.5


def query_gpus() -> list[str]:
    """Return the driver and the compute capability of each GPU, as in `580.82.07, 9.0`."""
    command = ["nvidia-smi", "--query-gpu=driver_version,compute_cap", "--format=csv,noheader"]
    try:
        return subprocess.check_output(command, text=True).splitlines()
    except (OSError, subprocess.CalledProcessError):
        return []


def select_image(gpus: list[str]) -> str:
    """Return the newest image that runs on all these GPUs."""
    for gpu in gpus:
        driver, capability = gpu.split(",")
        has_old_driver = int(driver.partition(".")[0]) < CUDA_13_DRIVER
        if has_old_driver or float(capability) < CUDA_13_CAPABILITY:
            return "cuda12"
    return "full"


def install(uv: str, image: str) -> None:
    """Install the project and the image's libraries. This needs no network if they are installed already."""
    marker = VENV / f".{image}"
    if not marker.exists():  # the libraries of two CUDA versions overwrite each other
        subprocess.run([uv, "venv", "--quiet", "--clear", "--python", sys.executable, VENV], check=True)
        marker.touch()

    command = [uv, "pip", "install", "--quiet", "--python", VENV / "bin" / "python"]
    subprocess.run([*command, "--require-hashes", "--requirement", "requirements/build.lock"], cwd=ROOT, check=True)
    packages = ["--editable", f".[cli-core,data,torch-extras,{EXTRAS[image]}]", "matplotlib"]
    versions = ["--constraint", f"requirements/runtime-{image}.lock"]
    subprocess.run([*command, "--no-build-isolation", *versions, *packages], cwd=ROOT, check=True)


def main() -> None:
    parser = argparse.ArgumentParser(add_help=False)  # it gets the arguments of `run`
    parser.add_argument("--uv", required=True)
    parser.add_argument("--rehearse", action="store_true")
    options, _ = parser.parse_known_args()

    gpus = [] if options.rehearse else query_gpus()
    if not gpus and not options.rehearse:
        sys.exit("nvidia-smi: got no GPU, expected at least one; without a GPU, run make bench-papers ARGS=--rehearse")
    image = select_image(gpus)
    print(f"Installing the libraries of the image '{image}' into {VENV.relative_to(ROOT)}", flush=True)
    try:
        install(str(Path(options.uv).absolute()), image)
    except subprocess.CalledProcessError as error:
        sys.exit(error.returncode)  # uv has printed the reason


if __name__ == "__main__":
    main()
