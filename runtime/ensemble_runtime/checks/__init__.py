"""Decides whether two results are the same, and stores the samples to compare with.

`save`, `verify`, autotuning and the server each check another link between the user's results and the served ones. They
must agree on what a difference is, so all of them compare with this package.

- `tolerances` is the only table of tolerances.
- Nothing here runs a model or the user's code. The caller computes both sides.

It may import `data` and the layers below that.
"""
