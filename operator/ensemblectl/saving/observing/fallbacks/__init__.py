"""Other conventions for calling the user's code, which apply only if the documented one fails on the sample.

`search` changes the definition until the sample runs, and reports each change. `single_rows` checks the only one that
could change a result: that batched functions get one row at a time.
"""
