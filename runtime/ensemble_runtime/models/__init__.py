"""Loads models, runs them on devices, and combines their outputs.

    file --> `backends` --> reference model --> `engines`, `partition` --> `members` --> `combine` --> `evaluation`

- A backend loads a file with its own library. That reference model defines the correct result.
- An engine serves only after `engines.autotune` has verified it against the reference, and timed it.
- Nothing here knows a request. The inputs and outputs are tensors with a batch axis.

It may import `checks` and the layers below that.
"""
