"""Administrator access to a cluster: an API client, kubectl, and a kubeconfig for other programs."""

from __future__ import annotations

import abc
import json
import os
import secrets
import subprocess
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path

from support.testbed.client import Client, Manifest
from support.testbed.processes import wait_for


class Access(abc.ABC):
    """Access to a testbed cluster or to a user's cluster.

    Attributes:
        admin: A client with all permissions.
        folder: A folder for temporary files.
    """

    def __init__(self, admin: Client, kubectl: Path, folder: Path) -> None:
        self.admin = admin
        self.folder = folder
        self._kubectl = kubectl

    @abc.abstractmethod
    def kubeconfig(self) -> Path:
        """Return the administrator's kubeconfig file."""

    def kubectl(self, *arguments: str, manifests: Sequence[Manifest] = (), namespace: str = "default") -> str:
        """Run kubectl and return its output. Manifests are passed on stdin, for `apply -f -`.

        Raises:
            subprocess.CalledProcessError: kubectl failed; see `stderr`.
        """
        given = json.dumps({"apiVersion": "v1", "kind": "List", "items": list(manifests)}) if manifests else None
        command = [str(self._kubectl), "--kubeconfig", str(self._admin_file), "-n", namespace, *arguments]
        # Its discovery cache must not outlive the cluster, nor be the user's.
        environment = os.environ | {"KUBECACHEDIR": str(self.folder / "kubectl-cache")}
        return subprocess.run(
            command, input=given, env=environment, capture_output=True, text=True, check=True, timeout=60
        ).stdout

    def namespace(self, *, enforce: str | None = None) -> str:
        """A fresh namespace with its `default` ServiceAccount; `enforce` names a pod security standard."""
        labels = {"pod-security.kubernetes.io/enforce": enforce} if enforce else {}
        name = f"test-{secrets.token_hex(4)}"
        self.admin.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
        account = f"/api/v1/namespaces/{name}/serviceaccounts/default"
        wait_for(lambda: self.admin.exists(account), f"the default ServiceAccount of {name}")
        return name

    @cached_property
    def _admin_file(self) -> Path:
        return self.kubeconfig()
