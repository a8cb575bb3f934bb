"""A saved project gets its own values or none, and neither its folder nor its server gives away anything private."""

from __future__ import annotations

import json
import zipfile

import pytest
import requests

from ensemble_runtime.checks.samples import REPLICA_REQUESTS, read_samples
from ensemble_runtime.errors import ManifestError
from ensemblectl.cluster.push.cluster_manifest import check_required_variables
from ensemblectl.cluster.push.files import SAMPLES_FIELD, collect_bundles
from ensemblectl.cluster.push.run import reduce_samples
from ensemblectl.util.manifests.files import read_manifest
from support.projects import Project
from support.saving import post_record, read_spec, serve

pytestmark = pytest.mark.timeout(1200)

KEY = "invented-Zx81kQp0aLr5"
CUSTOMER = {"email": "erika@example.org", "phone": 4915112345}
TICKETS = [{"intent": "billing", **CUSTOMER, "size": row + 0.5} for row in range(40)]
SOURCE = """
    import json, os
    from dotenv import load_dotenv

    load_dotenv()
    DESKS = json.load(open("desks.json"))
    KEY = os.environ["LOOKUP_KEY"]

    def predict(ticket):
        if ticket["intent"] == "crash":
            raise RuntimeError(f"lookup --key {KEY} has failed")
        if ticket["intent"] == "reject":
            raise ValueError(f"invalid header: {KEY}")
        if ticket["intent"] == "reset_password":
            return {"desk": DESKS[ticket["intent"]] + os.getenv("DESK_SUFFIX", "")}
        return {"desk": DESKS[ticket["intent"]] + os.getenv("DESK_SITE", "")}
    """


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """The manifest and the report."""
    work = tmp_path_factory.mktemp("privacy")
    project = Project(work / "project", {"DESK_SUFFIX": "-North"})
    desks = {"billing": "Finance-Desk", "reset_password": "Identity-Desk"}
    project.write({"infer.py": SOURCE, "desks.json": json.dumps(desks), ".env": f"LOOKUP_KEY={KEY}\nDESK_SITE=-7"})
    project.write_records("records.jsonl", TICKETS)
    return work / "saved" / "ensemble.yaml", project.save(work / "saved")


def test_folder_names_the_variables_and_holds_no_secret(saved):
    manifest, report = saved
    options = read_spec(manifest)["transforms"][0]["options"]
    assert options["variables"] == {"DESK_SITE": "-7", "DESK_SUFFIX": "-North"}
    assert options["requiredVariables"] == ["LOOKUP_KEY"]
    assert "LOOKUP_KEY" in report and "holds 40 records" in report
    with zipfile.ZipFile(manifest.parent / "project" / "stored.zip") as archive:
        stored = b"".join(map(archive.read, archive.namelist())).decode() + manifest.read_text()
    assert [value for value in (KEY, *CUSTOMER.values()) if str(value) in stored + report] == []


def test_neither_a_replica_nor_push_goes_ahead_without_a_required_variable(saved):
    manifest, _ = saved
    with pytest.raises(AssertionError, match="LOOKUP_KEY: not set"), serve(manifest):
        pass
    with pytest.raises(ManifestError, match=r"spec\.placement\.env: got no LOOKUP_KEY"):
        check_required_variables(read_manifest(manifest).ensemble.spec)


def test_client_gets_true_values_and_nothing_private(saved, monkeypatch):
    manifest, _ = saved
    monkeypatch.setenv("LOOKUP_KEY", KEY)
    with serve(manifest) as (url, commands):
        routed = post_record(url, TICKETS[0] | {"intent": "reset_password"})
        rejected = post_record(url, TICKETS[0] | {"intent": "reject"})
        mistyped = post_record(url, TICKETS[0] | {"intent": "crash", "size": "large"})
        body = {"instances": [TICKETS[0] | {"intent": "crash"}]}
        crashed = requests.post(
            f"{url}/v1/models/saved:predict", json=body, headers={"X-Request-Id": "t-17"}, timeout=300
        )
        routes = ("/openapi.json", "/v2/models/saved/config", "/v2/ensemble/status")
        pages = [requests.get(url + route, timeout=60) for route in routes]

    assert routed.json()["predictions"] == [{"desk": "Identity-Desk-North"}]
    responses = [rejected, mistyped, crashed, *pages]
    assert [response.status_code for response in responses] == [500, 400, 500, 200, 200, 200]
    shown = str(commands) + "".join(response.text for response in responses)
    assert [value for value in (KEY, *CUSTOMER.values()) if str(value) in shown] == []
    assert "t-17" in crashed.json()["error"]
    log = manifest.with_suffix(".log").read_text().splitlines()
    assert [line for line in log if "t-17" in line and "RuntimeError" in line]


def test_push_uploads_only_the_records_that_replicas_check(saved, tmp_path):
    spec = read_manifest(saved[0]).ensemble.spec
    bundle = collect_bundles(spec)[SAMPLES_FIELD]
    reduced = reduce_samples(spec, bundle, tmp_path)

    whole, uploaded = (read_samples(each.files[0].path) for each in (bundle, reduced))
    assert len(uploaded.requests) == REPLICA_REQUESTS < len(whole.requests)
    assert uploaded.provenance.transforms == whole.provenance.transforms
    assert reduce_samples(spec, bundle, tmp_path) == reduced
