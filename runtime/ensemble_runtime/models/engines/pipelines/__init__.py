"""Runs the steps of scikit-learn pipelines in NumPy, without DataFrames and without the library's validation.

`reader` turns a request's tensors into a `table.Table`, which stands for the DataFrame of the reference model.
`compiler` replaces each step that has a kernel (`numeric`, `encoders`, `texts`, `columns`) with a `step.CheckedStep`.
The kernel of a numeric model is its own method without `validation`. `direct` serves estimators that have no member.

- A step returns what the library's step returns: the same values, dtypes, column names and stored sparse entries.
- A kernel never writes to its input, and raises an exception for any values that the library might treat differently.
  The library then runs that one step, so every error is the library's own.
- A kernel does not validate names or dtypes. Its `CheckedStep` has the library do so once for each kind of input.
- The user's code, and that of other libraries, never gets a `Table`.
- The fitted estimator is not changed, because it remains the reference model.
"""
