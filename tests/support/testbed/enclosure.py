"""Runs a command in its own network, PID and mount namespaces, so that no traffic or process escapes.

`python tests/support/testbed/enclosure.py pytest tests/cluster` first builds everything that needs the network. If the
machine cannot run real nodes, it prints the reason and runs the command directly, and node tests are skipped.
With `--provide` instead of a command, it only builds. That needs no virtual environment.
"""

from __future__ import annotations

import importlib.util
import os
import platform
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NoReturn

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[2]))

from support.testbed import binaries, images, pythons
from support.testbed.packages import IS_DEMO

MARK = "ENSEMBLES_ENCLOSED"
PROGRAMS = binaries.DEMO if IS_DEMO else binaries.ALL
"""All programs that the demo or the tests need, because nothing can be built inside."""
PACKAGES = {
    "buildah": "buildah",
    "debootstrap": "debootstrap",
    "docker-registry": "docker-registry",
    "gcc": "gcc",
    "ip": "iproute2",
    "ipset": "ipset",
    "iptables": "iptables",
    "runc": "runc",
    "unshare": "util-linux",
}
CNI = Path("/usr/lib/cni")


def inside() -> bool:
    """Whether this process runs in an enclosure already."""
    return MARK in os.environ


def archives() -> list[Path]:
    """The images that were built before this enclosure was entered, for its nodes to load."""
    return [Path(path) for path in os.environ[MARK].split(os.pathsep)]


def lacking() -> list[str]:
    """Return one line for each requirement of real nodes that this machine lacks."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return ["real nodes need root on Linux"]
    absent = [package for tool, package in PACKAGES.items() if shutil.which(tool) is None]
    if not (CNI / "ptp").exists():
        absent.append("containernetworking-plugins")
    programs = binaries.missing(PROGRAMS)
    if programs and IS_DEMO:
        programs = f"install micromamba on x86-64, or {programs}"
    lines = [f"apt-get install {' '.join(sorted(absent))}"] if absent else []
    if programs:
        lines.append(programs)
    if not pythons.has_python_installer():
        lines.append("install micromamba or uv, which provide the images' Python")
    return lines


def missing() -> str | None:
    """Return the first missing requirement, or None."""
    return next(iter(lacking()), None)


def check() -> int:
    """Print all missing requirements, and return 1 if there are any."""
    wanted = [f"Python 3.11 or newer (this is {platform.python_version()})"] if sys.version_info < (3, 11) else []
    if importlib.util.find_spec("ensurepip") is None:
        wanted.append("apt-get install python3-venv")
    if found := [*wanted, *lacking()]:
        print("this machine cannot bring real nodes up yet:", *(f"  {line}" for line in found), sep="\n")
        print("any cluster will do instead: see docs/lifecycle/cluster/install.md")
    return len(found[:1])


def provide() -> list[Path]:
    """Build the missing programs and the images, and return the images' archives."""
    say = partial(print, flush=True)
    with ThreadPoolExecutor(1) as pool:  # an image build uses one core, and often waits for the disk
        programs = pool.submit(binaries.provide, PROGRAMS, say)
        built = images.provide(images.PROJECT, say)
        programs.result()
    return built


def enter(command: list[str], images: list[Path]) -> NoReturn:
    """Replace this process with the enclosure, which exits with the command's code and kills everything inside."""
    marked = os.environ | {MARK: os.pathsep.join(map(str, images))}
    flags = ["--net", "--pid", "--fork", "--kill-child", "--mount", "--mount-proc"]
    os.execvpe("unshare", ["unshare", *flags, "--", sys.executable, __file__, "--inside", *command], marked)


def _supervise(command: list[str]) -> int:
    """Act as PID 1: bring up loopback, and reap the processes that containers leave behind."""
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    process = subprocess.Popen(command)
    while True:
        try:
            pid, status = os.wait()
        except KeyboardInterrupt:  # the command received the signal too, and handles it
            continue
        if pid == process.pid:
            return os.waitstatus_to_exitcode(status)


def main(arguments: list[str]) -> int:
    """The command line."""
    if arguments[0] == "--inside":
        return _supervise(arguments[1:])
    if arguments[0] == "--check":
        return check()
    if why := missing():
        print(f"no real nodes here: {why}", file=sys.stderr, flush=True)
        return (
            1 if os.environ.get("CI") == "true" or arguments == ["--provide"] else subprocess.run(arguments).returncode
        )
    built = provide()
    if arguments == ["--provide"]:
        return 0
    enter(arguments, built)


if __name__ == "__main__":
    raise SystemExit(abs(main(sys.argv[1:])))
