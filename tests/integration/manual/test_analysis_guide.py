"""Follows the part of the analysis guide that needs no cluster."""

from __future__ import annotations

import pytest
import yaml

from support.doc_examples import blocks
from support.manual.iris import retrain_iris, send_flowers_until
from support.manual.pages import Page
from support.manual.reader import Reader

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
TUTORIAL = Page("docs/start/first-ensemble.md")


def test_watch_rejects_swapped_labels_and_promotes_a_retraining(reader: Reader) -> None:
    page = Page("docs/lifecycle/retrain/analyze-a-change.md")
    _, settings = (yaml.safe_load(block.text) for block in blocks("yaml") if block.page == page.path)
    training = TUTORIAL.find("ensemblectl.save").text
    reader.run_cell(training.replace("data=flowers", f"data=flowers, verify=False, manifest={{'spec': {settings}}}"))
    watch = page.find("--watch")
    reader.serve(watch.text)

    retrain_iris(reader, swap_labels=True)
    send_flowers_until(reader, lambda: "revision 2 is rejected" in reader.server.text)
    retrain_iris(reader)
    send_flowers_until(reader, lambda: "revision 3 is serving" in reader.server.text)

    assert "below minAgreement" in reader.server.text
    reader.show(watch, reader.server.text, keep=r"^revision 2[\s\S]*")
