"""Transform workers: the processes that split items into rows of the arena, and merge their outputs.

`items` and `batches` run transforms in threads. `record_runner` runs saved record functions, one record at a time, and
their calls go to `cell_members` or, in-process, to `programs.calls`.
"""
