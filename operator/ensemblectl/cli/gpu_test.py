"""The program of the chart's GPU test. Its environment is the operator's, and the variables `TEST_*`."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from pydantic import ValidationError

from ensemble_operator.api.placement import Placement
from ensemble_operator.controller.settings import Settings
from ensemble_operator.inventory.static import StaticInventory, parse_static_inventory
from ensemble_runtime.errors import EnsembleError, ManifestError
from ensemblectl.clients.cluster import connect
from ensemblectl.cluster.doctor.cluster import GpuTest, check_cluster
from ensemblectl.cluster.doctor.rendering import format_finding


def main() -> int:
    """Print each result as it arrives, since Helm may stop waiting first. Return 1 if there is an error."""
    has_failed = False
    try:
        for finding in check_cluster(_read_test(), print):
            print(format_finding(finding))
            has_failed |= finding.status == "error"
    except EnsembleError as error:
        print(f"error   {error}")
        has_failed = True
    print(f"the GPU test {'failed' if has_failed else 'passed'}")
    return int(has_failed)


def _read_test() -> GpuTest:
    try:
        placement = Placement.model_validate_json(os.environ["TEST_PLACEMENT"])
    except ValidationError as error:
        raise ManifestError(f"tests.gpu.placement: {error}") from error
    return GpuTest(
        cluster=connect(None, os.environ["TEST_NAMESPACE"]),
        settings=Settings.from_environment(os.environ),
        static=_read_static_inventory(os.environ.get("TEST_INVENTORY")),
        placement=placement,
        owner={"name": os.environ["TEST_POD_NAME"], "uid": os.environ["TEST_POD_UID"]},
        timeout_seconds=int(os.environ["TEST_TIMEOUT_SECONDS"]),
    )


def _read_static_inventory(folder: str | None) -> StaticInventory | None:
    """Read the mounted ConfigMap, if the installation has one."""
    if folder is None:
        return None
    return parse_static_inventory({file.name: file.read_text() for file in Path(folder).glob("*.yaml")})


if __name__ == "__main__":
    sys.exit(main())
