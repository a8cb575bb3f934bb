"""Runs the user's own functions, as `ensemblectl.save` has stored them.

    record --> the user's code --> result
                  |       ^
                  v       |
              rows for the members, or else the original models

The code gets a JSON record as it was sent (`sent_records`, `sent_frames`), and its client gets the result as it was
returned (`result_json`). Tensors are an adapter for the clients that need one (`records`, `result_writer`), and the
way in which members get their `rows`. A `layout` records how each value maps to tensors. The sample of `save` has
chosen it, so it never limits a JSON request: the user's models compute what the rows cannot hold.

`archive` holds the layout beside the pickled code. In a transform worker, `single_records` and `batched` run
preprocessing with `combine` or `postprocess`, and `predict` a function that calls its models itself. `member` runs a
model that could not be exported.

Saved folders are stored data. A change to the layout or the archive's entries needs a migration, and so does a move of
anything that pickles and generated members name; see `migrations`.
"""
