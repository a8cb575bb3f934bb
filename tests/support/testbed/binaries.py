"""Unpacks or builds the programs of the test clusters, once, into a cache folder.

As a script it provides the named programs, or all: `python tests/support/testbed/binaries.py kube-apiserver etcd`.
A program in the folder `KUBEBUILDER_ASSETS` takes precedence.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[2]))

from support.testbed.packages import package, unpack

MODULES = Path(__file__).parents[2] / "cluster" / "binaries"
SOURCES = Path(__file__).parents[2] / "cluster"
MINIMUM_GO = (1, 26)
CONTAINERD = ("containerd", "containerd-shim-runc-v2", "ctr")
KUBERNETES = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "kubelet", "kube-proxy")
CONTROL_PLANE = ("etcd", *KUBERNETES[:4])
# Debian's containerd 1.6 lacks CDI, which injects claimed devices into containers.
INSTALLABLE = {
    "kwok": ("sigs.k8s.io/kwok/cmd/kwok", "v0.8.0"),
    "helm": ("helm.sh/helm/v4/cmd/helm", "v4.3.1"),
    "containerd": ("github.com/containerd/containerd/v2/cmd/containerd", "v2.2.9"),
    "containerd-shim-runc-v2": ("github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2", "v2.2.9"),
    "ctr": ("github.com/containerd/containerd/v2/cmd/ctr", "v2.2.9"),
    "coredns": ("github.com/coredns/coredns", "v1.15.0"),
    "kubeconform": ("github.com/yannh/kubeconform/cmd/kubeconform", "v0.8.0"),
    "actionlint": ("github.com/rhysd/actionlint/cmd/actionlint", "v1.7.12"),
    "minio": ("github.com/minio/minio", "v0.0.0-20260212201848-7aac2a2c5b7c"),
    "promtool": ("github.com/prometheus/prometheus/cmd/promtool", "v0.316.0"),
    "prometheus": ("github.com/prometheus/prometheus/cmd/prometheus", "v0.316.0"),
}
# `go install` rejects a module with `replace` directives, so these are built inside it: module, version and folder.
MODULE_PROGRAMS = {
    "traefik": ("github.com/traefik/traefik/v3", "v3.6.12", "cmd/traefik"),
    "keda": ("github.com/kedacore/keda/v2", "v2.20.2", "cmd/operator"),
}
# The cloud clients for service discovery take longer to build than everything else.
TAGS = {"promtool": "remove_all_sd", "prometheus": "remove_all_sd"}
# Our own programs, with their Go module in tests/cluster and their folder in it.
OWN = {
    "gpu-device-plugin": ("plugins", "device"),
    "gpu-dra-driver": ("plugins", "dra"),
    "network-policies": ("enforcer", "."),
}
ALL = (*CONTROL_PLANE, *KUBERNETES[4:], *INSTALLABLE, "traefik", *OWN)
"""All but KEDA, which only a slow test needs. `support.downloads` provides it."""
DEMO = ("etcd", *KUBERNETES, *CONTAINERD, "coredns", "helm")
"""The programs that `make cluster-demo` runs."""
FIXTURES = {
    "control_plane": CONTROL_PLANE,
    "kwok": (*CONTROL_PLANE, "kwok"),
    "helm": ("helm",),
    "promtool": ("promtool",),
    "prometheus": ("prometheus",),
    "traefik": ("traefik",),
    "kubeconform": ("kubeconform",),
}
"""The programs that the fixtures of tests/cluster need."""
SECONDS = {
    "etcd": 30,
    "kube-apiserver": 260,
    "kube-controller-manager": 70,
    "kwok": 80,
    "helm": 130,
    "containerd": 60,
    "coredns": 90,
    "promtool": 60,
    "keda": 290,
}
"""About how long the first build of a program takes on two cores, its modules' download included."""
_OTHER_SECONDS = 20


class BuildError(Exception):
    """A program could not be built. The message ends with Go's output."""


def version(name: str) -> str:
    """Return a program's version. For programs built from our modules, go.mod defines it."""
    if name in INSTALLABLE:
        return INSTALLABLE[name][1]
    if name in MODULE_PROGRAMS:
        return MODULE_PROGRAMS[name][1]
    if name in OWN:
        module, folder = OWN[name]
        sources = (SOURCES / module / "go.mod", SOURCES / module / folder / "main.go")
        return hashlib.sha256(b"".join(source.read_bytes() for source in sources)).hexdigest()[:12]
    module = "etcd" if name == "etcd" else "kubernetes"
    required = re.search(r"^require \S+ (v\S+)$", (MODULES / module / "go.mod").read_text(), re.MULTILINE)
    assert required, f"{MODULES / module / 'go.mod'} requires no version"
    return required[1]


def locate_cache() -> Path:
    """Return the folder of the tests' caches."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ensembles"


def cached(name: str) -> Path:
    """Return the cache path of a program."""
    return locate_cache() / "binaries" / f"{name}-{package(name) or version(name)}-{platform.machine()}" / name


def find(name: str) -> Path | None:
    """Return the path of a program if it exists."""
    candidates = [cached(name)]
    if assets := os.environ.get("KUBEBUILDER_ASSETS"):
        candidates.insert(0, Path(assets) / name)
    return next((path for path in candidates if os.access(path, os.X_OK)), None)


def missing(names: Iterable[str]) -> str | None:
    """Return one line on what to install to run or build these programs, or None."""
    absent = [name for name in names if find(name) is None and package(name) is None]
    if not absent or (found := _go_version()) >= MINIMUM_GO:
        return None
    wanted = ".".join(map(str, MINIMUM_GO))
    instead = f"this Go is {'.'.join(map(str, found))}" if found != (0, 0) else "there is no go on the PATH"
    return f"install Go {wanted} or set KUBEBUILDER_ASSETS to a folder with {', '.join(absent)} ({instead})"


def provide(names: Iterable[str], say: Callable[[str], None]) -> dict[str, Path]:
    """Return the programs' paths by name, building missing ones and reporting the remaining time.

    Raises:
        BuildError: A build failed.
    """
    names = list(names)
    absent = [name for name in names if find(name) is None]
    if to_build := unbuilt(names):
        say(to_build)
    for i, name in enumerate(absent):
        _build(name, cached(name), lambda line, i=i: say(f"[{i + 1}/{len(absent)}] {line}"), absent[i:])
    return {name: find(name) or cached(name) for name in names}


def unbuilt(names: Iterable[str]) -> str | None:
    """Describe how many programs need building and for how long, or return None."""
    absent = [name for name in names if find(name) is None and package(name) is None]
    return f"{len(absent)} programs of the tests' clusters are built once: {_about(absent)}" if absent else None


def _about(names: Iterable[str]) -> str:
    """Describe the estimated build time."""
    seconds = sum(SECONDS.get(name, _OTHER_SECONDS) for name in names if package(name) is None)
    return f"about {round(seconds / 60)} minutes on two cores" if seconds >= 90 else "about a minute"


def _build(name: str, target: Path, say: Callable[[str], None], left: list[str]) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with (target.parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if target.exists():  # another process built it while this one waited
            return
        # Beside the target, so that the program appears whole or not at all.
        half_done = target.parent / "build"
        shutil.rmtree(half_done, ignore_errors=True)
        half_done.mkdir()
        packaged = package(name)
        if packaged and unpack(name, half_done / name):
            say(f"unpacked {name} of {packaged}")
        else:
            say(f"building {name} {version(name)} ... ({_about(left)} left)")
            _go(name, half_done / name)
        (half_done / name).replace(target)
        half_done.rmdir()


def _go(name: str, target: Path) -> None:
    if shutil.which("go") is None:
        raise BuildError(f"{name} has no usable package, and cannot be built; install Go")
    environment = os.environ | {"CGO_ENABLED": "0", "GOFLAGS": "-buildvcs=false", "GOTOOLCHAIN": "local", "GOGC": "400"}
    # Fewer collections in the compiler, no inlining and no debug information save a third of the time.
    flags = ["-trimpath", "-gcflags", "all=-l -dwarf=false"]
    if name in INSTALLABLE:
        package = "@".join(INSTALLABLE[name])
        command = ["go", "install", *flags, "-tags", TAGS.get(name, ""), "-ldflags", "-s -w", package]
        # Outside of any module; `go install` itself chooses no file name.
        folder, environment["GOBIN"] = target.parent, str(target.parent)
    else:
        package, folder = _package(name)
        command = ["go", "build", *flags, "-ldflags", _linker_flags(name), "-o", str(target), package]
    result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if result.returncode != 0:
        raise BuildError(f"go cannot build {name} {version(name)}: {result.stderr[-2000:]}")


def download_module(module: str) -> Path:
    """Return the read-only folder of a Go module, given as `PATH@VERSION`.

    Raises:
        BuildError: The download failed.
    """
    with tempfile.TemporaryDirectory() as outside:  # of any other module
        result = subprocess.run(["go", "mod", "download", "-json", module], cwd=outside, capture_output=True, text=True)
    if result.returncode != 0:
        raise BuildError(f"go cannot download {module}: {(result.stdout + result.stderr)[-2000:]}")
    return Path(json.loads(result.stdout)["Dir"])


def _package(name: str) -> tuple[str, Path]:
    if name in MODULE_PROGRAMS:
        module, release, folder = MODULE_PROGRAMS[name]
        return f"./{folder}", download_module(f"{module}@{release}")
    if name in OWN:
        module, folder = OWN[name]
        return f"./{folder}", SOURCES / module
    if name == "etcd":
        return "go.etcd.io/etcd/server/v3", MODULES / "etcd"
    return f"k8s.io/kubernetes/cmd/{name}", MODULES / "kubernetes"


def _linker_flags(name: str) -> str:
    if name not in KUBERNETES:
        return "-s -w"
    # Without these flags the API server reports v0.0.0, which clients rely on.
    major, minor = version(name).removeprefix("v").split(".")[:2]
    stamp = {"gitVersion": version(name), "gitMajor": major, "gitMinor": minor}
    return " ".join(["-s -w", *(f"-X k8s.io/component-base/version.{key}={value}" for key, value in stamp.items())])


def _go_version() -> tuple[int, int]:
    if shutil.which("go") is None:
        return (0, 0)
    said = subprocess.run(["go", "env", "GOVERSION"], capture_output=True, text=True).stdout
    found = re.match(r"go(\d+)\.(\d+)", said)
    return (int(found[1]), int(found[2])) if found else (0, 0)


if __name__ == "__main__":
    for program, place in provide(sys.argv[1:] or ALL, lambda line: print(line, flush=True)).items():
        print(f"{program}: {place}")
