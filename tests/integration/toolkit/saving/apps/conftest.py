"""Saves each of the two services once."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pytest

from support.projects import Project
from support.web_apps import TARGETS, save_app, write_service


@dataclass
class SavedService:
    framework: str
    project: Project
    folder: Path
    report: str


@pytest.fixture(scope="session", params=list(TARGETS))
def service(request, tmp_path_factory):
    root = tmp_path_factory.mktemp(request.param)
    project = write_service(root / "project", request.param)
    report = save_app(project, root / "saved", TARGETS[request.param])
    return SavedService(request.param, project, root / "saved", report)
