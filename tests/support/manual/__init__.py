"""Runs the manual's examples, and writes their outputs into its pages.

A *step* is a command or a Python block of a page. An *output block* is a fenced block below the comment
`<!-- output: FRAGMENT -->`, and belongs to the nearest step above it that contains FRAGMENT. A *scenario* is a test
that calls `Page` with a literal path, and runs that page's steps.

Scenarios change pages only under `make docs-outputs`. Otherwise they are ordinary tests, which never compare an
output with the page, because outputs contain timings.
"""
