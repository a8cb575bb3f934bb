"""Runs the steps of a page as its reader would: in a shell, in a notebook, and with a server in a second terminal."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from support.doc_examples import INSTALLATION
from support.manual.pages import Page, Step
from support.manual.screen import Screen

_SHELL = ["bash", "-e", "-o", "pipefail", "-c"]
_END_OF_CELL = "<end of cell>"
_KERNEL = f"""
import json as _json, linecache as _linecache, sys as _sys
for _number, _line in enumerate(_sys.stdin, 1):
    _cell, _name = _json.loads(_line), f"<cell {{_number}}>"
    _linecache.cache[_name] = (len(_cell), None, _cell.splitlines(True), _name)
    exec(compile(_cell, _name, "exec"))
    print({_END_OF_CELL!r}, end="", flush=True)
"""


class Reader:
    """A user's working folder and programs. Leaving its `with` block stops them.

    Attributes:
        environment: The variables of later steps.
        port: The free port that stands in for 8000.
        stand_ins: Addresses in the page, and those of this run. Outputs are translated back.
        replacements: Further texts of this run, and what the page shows for them.
        server: The running server, if any.
    """

    def __init__(self, folder: Path, environment: Mapping[str, str] = os.environ) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self._root = folder
        cache = str(folder.parent / "cache")
        self.environment = {"HF_HOME": str(Path.home() / ".cache/huggingface"), **environment, "XDG_CACHE_HOME": cache}
        self.activate(Path(sys.executable).parent)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self.stand_ins = {":8000": f":{self.port}"}
        self.replacements = {cache: "~/.cache", str(folder): "/home/you/project"}
        self.server: Screen | None = None
        self._notebook: Screen | None = None

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *_: object) -> None:
        if self._notebook is not None:
            self._notebook.finish()
        self.stop()

    def activate(self, programs: Path) -> None:
        """Use the commands of another environment, given its `bin` folder."""
        self.environment["PATH"] = f"{programs}{os.pathsep}{self.environment['PATH']}"

    def follow(self, page: Page, keep: Mapping[str, str] | None = None) -> dict[str, str]:
        """Run all steps except installations and `sh` blocks, and return the output for each step's text.

        Args:
            keep: For the fragments of output blocks, the argument of `Step.show`.
        """
        outputs = {}
        for step in page.read_steps():
            if step.language == "sh" or step.text.startswith(INSTALLATION):
                continue
            pattern = keep.get(step.output.output_of) if keep and step.output else None
            outputs[step.text] = self.type(step, keep=pattern)
        return outputs

    def type(self, step: Step, *, exit_code: int = 0, keep: str | None = None) -> str:
        """Run a step, offer its output to the page, and return all of that output."""
        if step.language == "python":
            output = self.run_cell(step.text)
        elif step.text.startswith("cd "):  # each terminal starts in the root
            self.folder = self._root / step.text.split()[1]
            output = ""
        elif step.text.startswith("ensemblectl up ") and exit_code == 0:
            output = self.serve(step.text)
        else:
            output = self.run(step.text, exit_code=exit_code)
        self.show(step, output, keep=keep)
        return output

    def show(self, step: Step, output: str, *, keep: str | None = None) -> None:
        """Offer an output to the page, without the addresses and paths of this run."""
        addresses = {actual: shown for shown, actual in self.stand_ins.items()}
        step.show(output, replace=addresses | self.replacements, keep=keep)

    def run(self, command: str, *, exit_code: int = 0) -> str:
        """Run a shell command, and return its stdout and stderr as a terminal shows them."""
        screen = Screen([*_SHELL, self._translate(command)], self.folder, self.environment)
        assert screen.finish() == exit_code, f"{command}\n{screen.text}"
        return screen.text

    def run_cell(self, code: str) -> str:
        """Run Python code with the variables of the earlier cells, and return what it prints."""
        if self._notebook is None:
            self._notebook = Screen(["python", "-c", _KERNEL], self.folder, self.environment)
        self._notebook.clear()
        self._notebook.process.stdin.write(f"{json.dumps(self._translate(code))}\n".encode())
        self._notebook.process.stdin.flush()
        return self._notebook.wait_for(_END_OF_CELL).partition(_END_OF_CELL)[0]

    def serve(self, command: str) -> str:
        """Replace the server, and return what the new one has printed when it is ready."""
        self.stop()
        command, is_up = re.subn(r"^ensemblectl up ", f"ensemblectl up --port {self.port} ", command)
        self.server = Screen([*_SHELL, f"exec {self._translate(command)}"], self.folder, self.environment)
        if is_up and "2>" not in command:  # its last message follows readiness
            self.server.wait_for("Ctrl-C")
        probe = ["curl", "--silent", "--fail", f"http://127.0.0.1:{self.port}/v2/health/ready"]
        self.server.wait_until(lambda: subprocess.run(probe, capture_output=True).returncode == 0)
        return self.server.text

    def stop(self) -> None:
        """Stop the server, which must exit cleanly."""
        server, self.server = self.server, None
        if server is not None:
            server.process.terminate()
            assert server.finish() == 0, server.text

    def _translate(self, text: str) -> str:
        for shown, actual in self.stand_ins.items():
            text = text.replace(shown, actual)
        return text


def find_output(outputs: Mapping[str, str], fragment: str) -> str:
    """Return the output of the only step that contains a fragment, from the result of `Reader.follow`."""
    (output,) = (output for step, output in outputs.items() if fragment in step)
    return output
