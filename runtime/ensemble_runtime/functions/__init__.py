"""Runs the user's own functions, as `ensemblectl.save` has stored them.

    record --> the user's code --> result
                  |       ^
                  v       |
              rows for the members, or else the original models

The code sees Python values, DataFrames and nested structures, but the pipeline moves flat, named tensors. A `layout`
records how each value maps to tensors. The sample of `save` has chosen it, so it never limits a JSON request:
`sent_records` passes any record in, `result_writer` any result out, and the user's models compute what `rows` cannot
hold.

`archive` holds the layout beside the pickled code. In a transform worker, `separate` runs preprocessing with `combine`
or `postprocess`, and `predict` a function that calls its models itself. `member` runs a model that could not be
exported.

Saved folders are stored data. A change to the layout or the archive's entries needs a migration, and so does a move of
anything that pickles and generated members name; see `migrations`.
"""
