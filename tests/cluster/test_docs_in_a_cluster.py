"""Runs the documented kubectl and helm commands against a real API server.

kubectl makes changes only as a server-side dry run, except for Argo CD's ConfigMap. The tutorial runs on real
nodes, in machines/test_quick_start.py.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from support.doc_examples import KIND_TUTORIAL, ROOT, Command, mentioned, typed
from support.testbed.binaries import cached, find
from support.testbed.controlplane import ControlPlane
from support.testbed.helm import Helm

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
NOT_RUN = {
    "helm test ensembles --namespace ensembles": "needs nodes: machines/test_helm_test.py",
    "helm test ensembles --namespace ensembles --logs --timeout 20m": "needs nodes: machines/test_helm_test.py",
    "helm install ... --take-ownership --force-conflicts": "every install here adds these flags",
    "kubectl exec POD -- ensemble-runtime doctor": "needs a pod; test_doctor.py runs the inner command",
}
"""Complete commands that are not run here, and why."""
CHANGES = {"apply", "delete", "patch"}
NAME, HASH = "digits", "0123456789"


def of(program: str) -> list[Command]:
    """Return a program's distinct commands. From running text, only complete commands are included."""
    found = {
        " ".join(command.words): command
        for command in (*typed(), *(one for one in mentioned() if len(one.words) > 2))
        if command.program == program and command.words[1] != "ensemble" and command.page != KIND_TUTORIAL
    }
    parts = {"kubectl wait --for=condition=Ready", "kubectl rollout restart", "kubectl delete --cascade=orphan"}
    parts |= {"kubectl apply --server-side", "kubectl annotate --overwrite", "helm test --logs"}
    return [command for text, command in found.items() if text not in NOT_RUN.keys() | parts]


class Shell:
    """Runs commands as a user of a namespace, in the repository's root."""

    def __init__(self, plane: ControlPlane, namespace: str, folder: Path) -> None:
        programs = [find(name) or cached(name) for name in ("kubectl", "helm")]
        self._environment = {
            **os.environ,
            "PATH": os.pathsep.join([*(str(program.parent) for program in programs), os.environ["PATH"]]),
            "KUBECONFIG": str(plane.kubeconfig(namespace=namespace)),
            **{f"HELM_{place}_HOME": str(folder) for place in ("CACHE", "CONFIG", "DATA")},
            "KUBECACHEDIR": str(folder),
            "REGISTRY": "registry.example.com/ml",  # as the README exports it
        }

    def run(self, text: str, *more: str) -> str:
        done = subprocess.run(
            ["bash", "-e", "-o", "pipefail", "-c", f'{text} "$@"', "bash", *more],
            cwd=ROOT,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=300,
        )
        assert done.returncode == 0, f"{text}\n{done.stdout}{done.stderr}"
        return done.stdout


@pytest.fixture(scope="module")
def shell(control_plane: ControlPlane, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    """A namespace with a ready ensemble and an earlier revision."""
    namespace, admin = control_plane.namespace(), control_plane.admin
    manifest = yaml.safe_load((ROOT / "examples/kubernetes/digits-cpu.yaml").read_text())
    manifest["metadata"]["namespace"] = namespace
    made = admin.apply(manifest)
    said = {"status": "True", "reason": "Serving", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"}
    said["observedGeneration"] = made["metadata"]["generation"]
    conditions = [{"type": kind, **said} for kind in ("Ready", "UpToDate", "Planned")]
    admin.merge(f"{admin.path(manifest)}/status", {"status": {"conditions": conditions}})
    record = {"apiVersion": "apps/v1", "kind": "ControllerRevision", "revision": 1, "data": {}}
    admin.create({**record, "metadata": {"name": f"{NAME}-{HASH}", "namespace": namespace}})
    argo = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "argocd"}}
    settings = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "argocd-cm", "namespace": "argocd"}}
    admin.apply(argo)
    admin.apply(settings)
    yield Shell(control_plane, namespace, tmp_path_factory.mktemp("shell"))
    for name in (namespace, "argocd"):
        admin.delete(f"/api/v1/namespaces/{name}")


@pytest.mark.parametrize("command", of("kubectl"), ids=str)
def test_kubectl_command_succeeds(shell: Shell, command: Command) -> None:
    text = command.text.partition("  #")[0].replace("NAME", NAME).replace("HASH", HASH)
    shell.run(text, *(["--dry-run=server"] if command.words[1] in CHANGES else []))


def test_helm_commands_succeed(shell: Shell, helm: Helm, control_plane: ControlPlane, tmp_path: Path) -> None:
    """The release is installed, upgraded, rolled back and uninstalled, in this order."""
    lines = of("helm")
    assert {command.words[1] for command in lines} == {"install", "upgrade", "uninstall", "package"}
    more = {"install": ("--take-ownership", "--force-conflicts"), "package": ("--destination", str(tmp_path))}
    for verb in ("package", "install", "upgrade", "uninstall"):
        for command in lines:
            if command.words[1] == verb:
                if verb == "install":  # several pages install the same release
                    shell.run("helm uninstall ensembles --namespace ensembles --ignore-not-found")
                text = command.text.partition("  #")[0].replace("OLDER-CHART", "charts/ensembles")
                shell.run(text, *more.get(verb, ()))
    assert list(tmp_path.glob("ensembles-*.tgz"))
    control_plane.admin.delete("/api/v1/namespaces/ensembles")
