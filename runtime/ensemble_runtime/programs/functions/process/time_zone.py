"""Carries the local time zone from `save` to the workers. A pod has UTC, in which `datetime.now().hour` differs."""

from __future__ import annotations

import os
import time
import zoneinfo
from pathlib import Path

from ensemble_runtime.errors import ModelUnavailableError

_VARIABLE = "TZ"
_DATABASE = "/zoneinfo/"


def read_time_zone() -> str | None:
    """Return this process's zone as a value of TZ, or None if it is UTC or has no name."""
    if time.timezone == 0 and not time.daylight:
        return None
    zone = os.environ.get(_VARIABLE, "/etc/localtime").removeprefix(":")
    if not zone.startswith("/"):
        return zone
    _, is_in_database, name = os.path.realpath(zone).rpartition(_DATABASE)
    return name if is_in_database else None


def apply_time_zone(zone: str | None) -> None:
    """Make a zone that of this process, unless the variable TZ names another.

    Raises:
        ModelUnavailableError: The machine lacks the zone, for which the C library would silently use UTC.
    """
    if zone is None or _VARIABLE in os.environ:
        return
    is_rule = any(map(str.isdigit, zone)) and not zone.startswith("Etc/")  # such as CET-1CEST
    if not is_rule and not any(Path(folder, zone).is_file() for folder in zoneinfo.TZPATH):
        raise ModelUnavailableError(f"timeZone: got '{zone}', expected a zone of this machine; install tzdata")
    os.environ[_VARIABLE] = zone
    time.tzset()
