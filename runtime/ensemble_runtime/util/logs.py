"""Structured logging: one JSON object per line on standard error."""

from __future__ import annotations

import json
import logging
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

_STANDARD = set(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
_OWN_LOGGER = "ensemble_runtime"
_URL_CREDENTIALS = re.compile(r"(?<=://)[^\s/:\"]{0,256}:[^\s/\"]{1,4096}@")


def redact_passwords(text: str) -> str:
    """Remove the user and the password from the URLs in a message. Libraries quote the proxy's URL in their errors."""
    return _URL_CREDENTIALS.sub("***@", text)


class JsonFormatter(logging.Formatter):
    """Formats a record's time, level, logger, process, message and `extra` fields as JSON."""

    def format(self, record: logging.LogRecord) -> str:
        entry: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "process": record.process,
            "message": record.getMessage(),
        }
        entry |= {key: value for key, value in vars(record).items() if key not in _STANDARD}
        if record.exc_info:
            entry["exception"] = self.formatException(record.exc_info)
        return redact_passwords(json.dumps(entry, default=str))


def log_to_stderr(level: str, formatter: logging.Formatter | None = None) -> None:
    """Send this process's logs, and those of the processes that it forks, to standard error, by default as JSON."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(formatter or JsonFormatter())
    logging.basicConfig(level=level, handlers=[handler], force=True)


@contextmanager
def release_root_logger() -> Iterator[None]:
    """Leave the root logger to the program that the block loads. `basicConfig` does nothing if it has a handler."""
    root, own = logging.getLogger(), logging.getLogger(_OWN_LOGGER)
    if own.propagate and root.handlers:
        own.handlers, root.handlers = root.handlers, []
        own.propagate = False
        own.setLevel(root.level)
        root.setLevel(logging.WARNING)
        logging.lastResort = own.handlers[0]  # for a program without a setup
    try:
        yield
    finally:
        for name in list(root.manager.loggerDict):
            if name.partition(".")[0] == _OWN_LOGGER:
                logging.getLogger(name).disabled = False  # `dictConfig` disables all loggers that it does not name
