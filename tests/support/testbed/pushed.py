"""An ensemble that is deployed with `ensemblectl push | kubectl apply`, without an edited field."""

from __future__ import annotations

import http.client
import json
import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from support.main_job import Workspace, read_json, run
from support.stores import RunningStore
from support.testbed.cluster import Cluster
from support.testbed.load import WRONG, Load, Rows
from support.testbed.operating import Space
from support.testbed.processes import wait_for

_ROLLOUT_SECONDS = 600


@dataclass(frozen=True)
class Release:
    """The result of one training run."""

    manifest: Path
    """What `push` printed."""
    is_correct: Callable[[Any], bool]
    """Whether the `predictions` of a response are those of the libraries."""


class _RecordLoad(Load):
    """Sends the same records in each request, and accepts the predictions of any of the releases."""

    def __init__(self, url: str, records: object, releases: Sequence[Release], per_second: float) -> None:
        super().__init__(url, lambda *_: False, clients=2, per_second=per_second, timeout=60)
        self._body = json.dumps({"instances": records})
        self._releases = releases

    def _send(self, connection: http.client.HTTPConnection, rows: Rows) -> str | None:
        connection.request("POST", self._where.path, self._body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            return f"{response.status}: {body[:500]!r}"
        predictions = json.loads(body)["predictions"]
        is_correct = any(release.is_correct(predictions) for release in self._releases)
        return None if is_correct else f"{WRONG}: {body[:500]!r}"


class Pushed:
    """A context manager that deletes the ensemble at its end. `name` is the one in the workspace's ensemble.yaml."""

    def __init__(self, cluster: Cluster, namespace: str, name: str, workspace: Workspace, *, path: str = "") -> None:
        """`path` is the route of a web app that takes `instances` and returns `predictions`."""
        self._path = path or f"/v1/models/{name}:predict"
        self.space = Space(cluster.plane, namespace)
        self.name = name
        self._cluster = cluster
        self._workspace = workspace
        self._pushes = 0

    def __enter__(self) -> Pushed:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:  # the report of a failure shows the pods, and then the namespace is deleted
            self.space.delete(self.name)
            wait_for(lambda: not self.space.items("pods", self.name), f"no pod of {self.name}")

    @property
    def url(self) -> str:
        return self._cluster.url(self.space.namespace, self.name)

    def push(self, store: RunningStore, *options: object) -> Path:
        """Create the store's Secret, push ensemble.yaml, and return a file with the printed manifest."""
        name = f"{store.uri.partition(':')[0]}-reader"
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": store.environment}
        self._cluster.plane.kubectl("apply", "-f", "-", manifests=[secret], namespace=self.space.namespace)

        folder = self._workspace.folder
        arguments = ["push", "ensemble.yaml", f"{store.uri}/{self.name}", "--secret", name, *options]
        printed = run(self._workspace.ensemblectl, *arguments, cwd=folder, env=os.environ | store.environment).stdout
        self._pushes += 1
        manifest = folder / f"pushed-{self._pushes}.yaml"
        manifest.write_text(printed)
        return manifest

    def apply(self, release: Release) -> None:
        try:
            self._cluster.plane.kubectl("apply", "-f", str(release.manifest), namespace=self.space.namespace)
        except subprocess.CalledProcessError as error:
            raise AssertionError(error.stderr) from None

    def deploy(self, release: Release, records: object) -> None:
        """Apply a release, wait until it alone serves, and check its predictions."""
        self.apply(release)
        for condition in ("UpToDate", "Ready"):
            self.space.wait(self.name, condition, "True", _ROLLOUT_SECONDS)
        wait_for(self._has_no_terminating_pod, f"the old pods of {self.name} are gone")
        predictions = read_json(self._predict_url, {"instances": records})["predictions"]
        assert release.is_correct(predictions), predictions

    def update_and_roll_back(self, serving: Release, retrained: Release, records: object) -> None:
        """Deploy `retrained` and then `serving` again, under a load of which no request may fail."""
        predictions = read_json(self._predict_url, {"instances": records})["predictions"]
        assert not retrained.is_correct(predictions), "the releases must differ"
        with self.send_load(records, (serving, retrained)) as load:
            for release in (retrained, serving):
                self.deploy(release, records)
                load.more(4)

    @contextmanager
    def send_load(self, records: object, releases: Sequence[Release], per_second: float = 5) -> Iterator[Load]:
        """Send requests during the block. Each must get the predictions of one of the releases."""
        with _RecordLoad(self._predict_url, records, releases, per_second) as load:
            load.more(4)
            yield load
        assert not load.failures, load.summary()

    @property
    def _predict_url(self) -> str:
        return self.url + self._path

    def _has_no_terminating_pod(self) -> bool:
        return not any("deletionTimestamp" in pod["metadata"] for pod in self.space.items("pods", self.name))
