"""A headless Chromium, driven through the DevTools protocol."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from base64 import b64decode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

import pytest
import websocket

PATIENCE = 60.0
QUIET = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--hide-scrollbars",
    "--remote-debugging-port=0",
    "--remote-allow-origins=*",
)


def find_chromium() -> str:
    """Return the path of Chromium. Without it the test is skipped, except in CI."""
    program = shutil.which("chromium")
    if program is None and os.environ.get("CI") != "true":
        pytest.skip("apt-get install chromium")
    assert program, "there is no chromium"
    return program


class Browser:
    """A context manager for a browser with one tab."""

    def __init__(self, program: str, folder: Path) -> None:
        root = ["--no-sandbox"] if os.geteuid() == 0 else []  # required when running as root
        command = [program, *QUIET, *root, f"--user-data-dir={folder}", "about:blank"]
        self._process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self._port = folder / "DevToolsActivePort"
        self._asked = 0

    def __enter__(self) -> Self:
        self._wait(lambda: self._port.exists() and len(self._port.read_text().splitlines()) == 2, "Chromium")
        port, path = self._port.read_text().splitlines()
        self._socket = websocket.create_connection(f"ws://127.0.0.1:{port}{path}", timeout=PATIENCE)
        (target,) = (t for t in self._ask("Target.getTargets")["targetInfos"] if t["type"] == "page")
        attached = self._ask("Target.attachToTarget", targetId=target["targetId"], flatten=True)
        self._session = {"sessionId": attached["sessionId"]}
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait(PATIENCE)

    def open(self, url: str, width: int = 1000, *, dark: bool = False) -> None:
        """Navigate to `url` in a window of the given width."""
        size = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": False}
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.ask("Emulation.setDeviceMetricsOverride", **size)
        self.ask("Emulation.setEmulatedMedia", features=[scheme])
        self.ask("Page.navigate", url=url)

    def run(self, script: str) -> Any:
        """Evaluate a JavaScript expression and return its value."""
        answer = self.ask("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def shows(self, *words: str, where: str = "body") -> str:
        """Wait until the element `where` contains all `words`, and return its text."""
        script = f"document.querySelector({json.dumps(where)})?.innerText ?? ''"
        self._wait(lambda: all(word in self.run(script) for word in words), f"{words} in {where}")
        return str(self.run(script))

    def choose(self, selector: str, file: Path) -> None:
        """Choose a file in a form."""
        root = self.ask("DOM.getDocument")["root"]["nodeId"]
        node = self.ask("DOM.querySelector", nodeId=root, selector=selector)["nodeId"]
        self.ask("DOM.setFileInputFiles", nodeId=node, files=[str(file)])

    def type(self, selector: str, text: str) -> None:
        """Replace the content of a field as a user does."""
        self.run(f"document.querySelector({json.dumps(selector)}).focus(); document.activeElement.select()")
        if text:
            self.ask("Input.insertText", text=text)
        else:
            self.run("document.execCommand('delete')")

    def paste(self, selector: str, text: str) -> None:
        """Paste over the content of a field. A headless browser has no clipboard."""
        is_default = self.run(f"""{{
            const clipboardData = new DataTransfer();
            clipboardData.setData("text", {json.dumps(text)});
            const event = new ClipboardEvent("paste", {{clipboardData, bubbles: true, cancelable: true}});
            document.querySelector({json.dumps(selector)}).dispatchEvent(event);
        }}""")
        if is_default:
            self.type(selector, text)

    def press_enter(self) -> None:
        """Press Enter in the field that has the focus."""
        for kind in ("keyDown", "keyUp"):
            self.ask("Input.dispatchKeyEvent", type=kind, key="Enter", code="Enter", windowsVirtualKeyCode=13)

    @contextmanager
    def in_background(self) -> Iterator[None]:
        """Open another tab in front of this one."""
        other = self._ask("Target.createTarget", url="about:blank")["targetId"]
        try:
            self._wait(lambda: self.run("document.hidden"), "a hidden tab")
            yield
        finally:
            self._ask("Target.closeTarget", targetId=other)
            self.ask("Page.bringToFront")

    def picture(self, file: Path) -> None:
        """Save a PNG screenshot."""
        file.write_bytes(b64decode(self.ask("Page.captureScreenshot", captureBeyondViewport=True)["data"]))

    def ask(self, method: str, **parameters: Any) -> Any:
        """Send one DevTools command to the tab."""
        return self._ask(method, self._session, **parameters)

    def _ask(self, method: str, session: dict[str, str] | None = None, **parameters: Any) -> Any:
        self._asked += 1
        self._socket.send(json.dumps({"id": self._asked, "method": method, "params": parameters, **(session or {})}))
        while (answer := json.loads(self._socket.recv())).get("id") != self._asked:
            pass  # skip events
        assert "error" not in answer, answer
        return answer["result"]

    def _wait(self, so: Any, what: str) -> None:
        limit = time.monotonic() + PATIENCE
        while not so():
            assert time.monotonic() < limit and self._process.poll() is None, f"not in time: {what}"
            time.sleep(0.05)
