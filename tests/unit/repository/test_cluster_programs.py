"""The programs that are built before the tests enter a namespace without network access."""

import os
import subprocess
import sys

from support.testbed import binaries, enclosure, packages
from support.testbed.quick_start import HEALTHY_CONDITIONS, list_problems


def test_all_programs_of_the_fixtures_are_built_before_there_is_no_network() -> None:
    wanted = {program for programs in binaries.FIXTURES.values() for program in programs}
    assert wanted <= set(enclosure.PROGRAMS)


def test_progress_reports_remaining_time(monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("KUBEBUILDER_ASSETS", raising=False)
    monkeypatch.setenv("ENSEMBLES_BUILD_ALL", "true")
    monkeypatch.setattr(binaries, "_go", lambda name, target: target.write_text(name))
    monkeypatch.setattr(binaries.os, "access", lambda path, mode: path.exists())
    lines: list[str] = []
    found = binaries.provide(["etcd", "helm", "kubeconform"], lines.append)
    assert lines[0].startswith("3 programs") and "about 3 minutes" in lines[0]
    assert [line.split()[0] for line in lines[1:]] == ["[1/3]", "[2/3]", "[3/3]"]
    assert "about a minute left" in lines[3]
    assert {name: path.read_text() for name, path in found.items()} == {name: name for name in found}
    lines.clear()
    assert binaries.provide(["etcd", "helm"], lines.append) and not lines


def test_check_lists_all_missing_requirements(tmp_path) -> None:
    """`make cluster-demo` runs this check with the system's Python, before any package is installed."""
    environment = {"PATH": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path)}
    command = [sys.executable, "-S", enclosure.__file__, "--check"]
    checked = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    assert checked.returncode == 1 and not checked.stderr
    able = sys.platform == "linux" and os.geteuid() == 0
    wanted = ("apt-get install buildah", "install Go") if able else ("real nodes need root on Linux",)
    assert all(line in checked.stdout for line in wanted)


def test_pending_builds_are_reported_with_their_duration(monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("KUBEBUILDER_ASSETS", raising=False)
    monkeypatch.setenv("ENSEMBLES_BUILD_ALL", "true")
    programs = binaries.unbuilt(enclosure.PROGRAMS)
    assert programs.startswith(f"{len(enclosure.PROGRAMS)} programs") and "minutes" in programs


def test_demo_compiles_no_program_where_packages_exist(monkeypatch) -> None:
    monkeypatch.delenv("ENSEMBLES_BUILD_ALL", raising=False)
    monkeypatch.setattr(packages.shutil, "which", lambda name: f"/usr/bin/{name}")
    monkeypatch.setattr(packages.platform, "machine", lambda: "x86_64")
    assert packages.package("containerd") is None, "the tests need a newer one"

    monkeypatch.setattr(packages, "IS_DEMO", True)

    assert all(map(packages.package, binaries.DEMO))


def test_demo_rejects_an_ensemble_with_a_problem() -> None:
    healthy = [{"type": name, "status": status} for name, status in HEALTHY_CONDITIONS.items()]

    assert not list_problems({"conditions": healthy})
    assert list_problems({"conditions": healthy, "reason": "ProfilingFailed"})
    assert list_problems({"conditions": [condition | {"status": "True"} for condition in healthy]})
    assert list_problems({})
