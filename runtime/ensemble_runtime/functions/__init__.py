"""Runs the user's own functions, as `ensemblectl.save` has stored them.

    record --> preprocessing functions --> rows --> members --> their outputs --> combine function --> result

The functions see Python values, DataFrames and nested structures, whereas the pipeline moves flat, named tensors. A
`layout` records how each value maps to tensors, and `columns` and `values` convert in both directions. `archive` holds
the layout beside the pickled functions. `transform` runs them in a transform worker, and `member` runs a model that
could not be exported. `results` reads the stored results of release 0.6.0, which `verification` has replaced.

Saved folders are stored data: the layout, the archive's entries, and the names that pickles and generated members
import from this package must stay readable.
"""
