"""Decides whether two results are the same, and stores the samples to compare with.

`save`, `verify`, autotuning and the server each check another link between the user's results and the served ones. They
must agree on what a difference is, so all of them compare with this package.

- `tolerances` is the only table of tolerances.
- `comparators` measures the error of each kind of output. `outputs`, `member_outputs`, `differences` and `results`
  apply it to raw arrays, to a member's declared outputs, to what `verify` reports, and to the results of records.
- `batching` alone decides whether a row depends on the other rows of its batch.
- `distributions` alone decides whether values are probabilities.
- Nothing here runs a model or the user's code. The caller computes both sides.

It may import `data` and the layers below that.
"""
