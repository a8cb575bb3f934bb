"""A pinned revision of a model is stored, and a folder keeps the order of its listing."""

from __future__ import annotations

import json
import subprocess
import sys

from ensemblectl.saving.project.files.elsewhere import list_named_repositories

LISTING = """
import glob, json, os, pathlib, sys
from ensemble_runtime.programs.functions.project.listing_order import ListingOrder
ListingOrder({os.getcwd(): sys.argv[1:]}).install()
paths = [path.name for path in pathlib.Path().glob("*")]
print(json.dumps([paths, glob.glob("*"), os.listdir(), next(os.walk("."))[2]]))
"""


def test_revision_that_the_code_pins_is_stored_beside_that_of_the_branch(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path))
    repository = tmp_path / "models--shop--reviews"
    main, pinned, unused = (digit * 40 for digit in "abc")
    for revision in (main, pinned, unused):
        (repository / "snapshots" / revision).mkdir(parents=True)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(main)

    assert {folder.name for folder in list_named_repositories({"shop/reviews", pinned})} == {"refs", main, pinned}


def test_each_function_lists_a_folder_in_the_stored_order(tmp_path):
    names = list("owlyaknub")
    for name in names:
        (tmp_path / name).touch()
    done = subprocess.run([sys.executable, "-c", LISTING, *names], cwd=tmp_path, capture_output=True, check=True)
    assert json.loads(done.stdout) == [names] * 4
