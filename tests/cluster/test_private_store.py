"""The chart's certificate authority and proxy reach the pods, whose download command then works."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from support.chart_values import of_kind
from support.private_store import CONTENT, HOST, PASSWORD, serve_private_store
from support.sources import sha256
from support.testbed.helm import Helm
from support.testbed.kwok import Kwok, gpu_node
from support.testbed.operating import Operator, Space, ensemble, profile

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("nodes")]
NODES = (gpu_node("private-store", count=1),)


def test_pod_downloads_from_a_store_with_its_own_authority(
    kwok: Kwok, helm: Helm, namespace: str, tmp_path: Path
) -> None:
    space = Space(kwok.plane, namespace)
    costs = profile("a", namespace)
    costs["spec"]["model"]["sha256"] = sha256(CONTENT)
    body = ensemble("e", namespace, {"a": 1.0})
    body["spec"]["members"][0]["model"] = {
        "uri": f"https://{HOST}/m.pt",
        "format": "TorchScript",
        "sha256": sha256(CONTENT),
    }

    with serve_private_store(tmp_path) as store:
        values = {"runtime": {"caCertificates": store.authority, "proxy": {"https": store.proxy_url}}}
        (deployment,) = of_kind(helm.template(values), "Deployment")
        variables = deployment["spec"]["template"]["spec"]["containers"][0]["env"]
        rendered = {entry["name"].removeprefix("ENSEMBLES_").lower(): entry["value"] for entry in variables}
        settings = {name: rendered[name] for name in ("runtime_ca_certificates", "runtime_https_proxy")}
        with Operator(kwok.plane, log_level="DEBUG", **settings) as operator:
            kwok.plane.admin.apply(costs)
            kwok.plane.admin.apply(body)
            space.wait("e")
            (pod,) = space.pods()
            (config_map,) = space.items("configmaps")
            space.clear()
        assert PASSWORD not in operator.program.log.read_text()

        # Simulated nodes run no container.
        request = tmp_path / "fetch.json"
        request.write_text(config_map["data"]["fetch-0.json"])
        environment = {entry["name"]: entry["value"] for entry in pod["spec"]["initContainers"][0]["env"]}
        command = [sys.executable, "-m", "ensemble_runtime", "fetch", "--cache", tmp_path / "cache", request]
        subprocess.run(command, env=environment, check=True)
    assert CONTENT in [file.read_bytes() for file in (tmp_path / "cache").rglob("*") if file.is_file()]
