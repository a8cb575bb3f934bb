"""Is an ensemble right (`verify`, `evaluate`), and can it be cheaper (`optimize`, `partition`)?

`tuning` has the searches that `evaluate` and `optimize` share.

- A check that did not run has not passed.
- The references of `verify` share no input handling with the server, so that they cannot repeat its faults.

It may import `importing` and the layers below that.
"""
