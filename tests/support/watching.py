"""Runs `ensemblectl up --watch`, and follows its log."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from support.main_job import read_json
from support.testbed.processes import free_ports


class WatchedFolder:
    """A folder with an ensemble.yaml, and the log of the command that serves it."""

    def __init__(self, folder: Path) -> None:
        self.file, self.log, self._offset = folder / "ensemble.yaml", folder / "log", 0
        self._port = free_ports(1)[0]
        self.url = f"http://127.0.0.1:{self._port}"
        self.environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache"), "ENSEMBLES_KEY": ""}

    @contextmanager
    def serve(self) -> Iterator[subprocess.Popen[bytes]]:
        command = [sys.executable, "-m", "ensemblectl", "up", self.file, "--port", self._port, "--watch"]
        with self.log.open("w") as log:
            self._offset, process = 0, subprocess.Popen(map(str, command), stderr=log, env=self.environment)
        try:
            yield process
        finally:
            process.terminate()
            process.wait(60)

    def expect(self, *texts: str) -> None:
        """Wait until the log has these texts, in order, after the last expected one."""
        for text in texts:
            while (found := self.log.read_text().find(text, self._offset)) < 0:
                # An analysis slows down with the machine, and logs its progress meanwhile.
                silent_seconds = time.time() - self.log.stat().st_mtime
                assert silent_seconds < 300, f"no {text!r} in\n{self.log.read_text()}"
                time.sleep(0.02)
            self._offset = found + len(text)

    def read_update(self, name: str) -> dict[str, Any]:
        """Return the server's state of in-place updates."""
        return read_json(f"{self.url}/v2/models/{name}/stats")["model_stats"][0]["update"]
