"""The README's function, saved on the project's own Python, serves from the chart's image."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from support.diabetes_project import RECORDS, save_diabetes
from support.main_job import Workspace
from support.stores import RunningStore
from support.testbed import images
from support.testbed.cluster import Cluster
from support.testbed.pushed import Pushed, Release

pytestmark = [pytest.mark.timeout(1800), pytest.mark.usefixtures("custom_code")]


def test_saved_function_needs_no_image_of_its_own(
    cluster: Cluster, room: str, bucket: RunningStore, tmp_path: Path
) -> None:
    saved, is_correct = save_diabetes(Workspace(Path(sys.executable).with_name("ensemblectl"), tmp_path))

    with Pushed(cluster, room, "diabetes", saved) as ensemble:
        ensemble.deploy(Release(ensemble.push(bucket), is_correct), RECORDS)

        assert ensemble.space.status("diabetes")["runtime"] == {"state": "Current", "images": [images.RUNTIME]}
