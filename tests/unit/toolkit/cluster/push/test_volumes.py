"""`push` rejects saved functions whose pods would lack a path, or lose what they write."""

from __future__ import annotations

import pytest
import yaml

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.errors import ManifestError
from ensemblectl.cluster.push.volumes import place_writes
from support.doc_examples import ROOT

MANIFEST = ROOT / "tests/unit/stored/72232c88/saved/whole/ensemble.yaml"
WRITABLE = {"persistentVolumeClaim": {"claimName": "books", "readOnly": False}}
READ_ONLY = {"persistentVolumeClaim": {"claimName": "books"}}
SCRATCH = {"emptyDir": {}}


def place(options, volume=None, *, is_project=True, discards_writes=False, has_own_image=False):
    """Return the options that `push` adds, with a volume at /data."""
    document = yaml.safe_load(MANIFEST.read_text())
    (transform,) = document["spec"]["transforms"]
    transform["options"] |= options
    if is_project:
        transform["files"]["project"] = dict(transform["files"]["functions"])
    if volume is not None:
        mounts = [{"name": "books", "mountPath": "/data"}]
        document["spec"]["placement"] = {"volumes": [{"name": "books", **volume}], "volumeMounts": mounts}
    spec = load_manifest(yaml.safe_dump(document), folder=str(MANIFEST.parent), source="test").ensemble.spec
    before = set(transform["options"])
    place_writes(document, spec, discards_writes=discards_writes, has_own_image=has_own_image)
    return {name: value for name, value in transform["options"].items() if name not in before}


@pytest.mark.parametrize(
    ("path", "volume"),
    [("audit.csv", None), ("audit.csv", READ_ONLY), ("/data/a.db", READ_ONLY), ("/database/a.db", WRITABLE)],
)
def test_written_path_needs_a_writable_volume_or_a_statement(path, volume):
    with pytest.raises(ManifestError, match=f"volumeMounts: got none for {path}.*--discard-writes"):
        place({"writtenPaths": [path]}, volume)
    assert place({"writtenPaths": [path]}, volume, discards_writes=True)["discardWrites"]


def test_writable_claim_keeps_the_writes():
    assert place({"writtenPaths": ["/data/receipts/"]}, WRITABLE, is_project=False) == {}
    assert place({"writtenPaths": ["audit.csv"]}, WRITABLE) == {"writesFolder": "/data/whole"}
    with pytest.raises(ManifestError, match="at /mnt/other"):
        place({"writtenPaths": ["audit.csv"], "writesFolder": "/mnt/other"}, WRITABLE)


def test_database_of_another_route_needs_a_writable_volume_or_a_statement():
    options = {"writablePaths": ["app.db"]}
    with pytest.raises(ManifestError, match=r"volumeMounts: got none for app\.db.*--discard-writes"):
        place(options)
    assert place(options, discards_writes=True) == {"discardWrites": True}
    assert place(options, WRITABLE) == {"writesFolder": "/data/whole"}


def test_writable_claim_keeps_what_a_project_writes_outside_its_sample():
    assert place({}, WRITABLE) == {"writesFolder": "/data/whole"}


def test_live_function_cannot_write_to_an_absolute_path_without_a_volume():
    options = {"writtenPaths": ["/data/audit.csv"]}
    with pytest.raises(ManifestError, match="emptyDir"):
        place(options, is_project=False, discards_writes=True)
    assert place(options, SCRATCH, is_project=False) == {}


def test_path_that_is_read_in_place_needs_a_volume_or_an_own_image():
    options = {"externalPaths": ["/data/stolen.txt"]}
    with pytest.raises(ManifestError, match=r"--include /data/stolen\.txt"):
        place(options, discards_writes=True)
    assert place(options, READ_ONLY) == place(options, has_own_image=True) == {}
