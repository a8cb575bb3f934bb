"""Runs the user's own functions, as `ensemblectl.save` has stored them.

    record --> the user's code --> result
                  |       ^
                  v       |
              rows for the members, or else the original models

The code gets a JSON record as it was sent (`inputs`), and its client gets the result as it was returned (`results`).
Tensors are an adapter for the clients that need one, and the format of the members' rows (`tensors`, and
`serialization` for any other value). A `layout` records how each value maps to tensors. The sample of `save` has chosen
it, so it never limits a JSON request: the user's models compute what the rows cannot hold.

In a transform worker, `separate` runs preprocessing with `combine` or `postprocess`, and `predict` a function that
calls its models itself. The code comes from an archive (`pickled`) or from its source (`project`, `apps`), and
`process` restores the state around it. All three runners share `transform`, and differ in what they may share:

- `predict` runs a record from its start to its end, because only its own code knows which models it will call.
- `separate.single_records` stops each record before the members, so that many share one call. No function runs twice.
- `separate.batched` also shares the functions among requests. After an error, it runs them again for each request.

Saved folders are stored data. A change to the layout or the archive's entries needs a migration, and so does a move of
anything that pickles and generated members name; see `migrations`.
"""
