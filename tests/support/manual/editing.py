"""The edits that a guide asks of its reader between two commands."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ruamel.yaml import YAML

from support.doc_examples import read_blocks
from support.manual.pages import Page
from support.manual.reader import Reader


def read_listing(page: Page, fragment: str) -> str:
    """Return the first block that contains a fragment, and is not a captured output."""
    for block in read_blocks(page.root / page.path):
        if block.output_of is None and fragment in block.text:
            return block.text
    raise AssertionError(f"{page.path}: no block contains {fragment!r}")


def update_spec(reader: Reader, fields: Mapping[str, Any]) -> None:
    """Replace fields of the spec in the reader's `ensemble.yaml`, in the layout that `init` writes."""
    yaml = YAML()
    yaml.indent(mapping=2, sequence=4, offset=2)
    yaml.width = 200
    file = reader.folder / "ensemble.yaml"
    manifest = yaml.load(file)
    manifest["spec"].update(fields)
    yaml.dump(manifest, file)


def apply_listing(reader: Reader, page: Page, fragment: str) -> None:
    """Copy the YAML block that contains a fragment into the spec."""
    update_spec(reader, YAML().load(read_listing(page, fragment)))
