"""Runs a function that calls its models itself, any number of times.

In the pickled function, a `proxies.ModelProxy` takes the place of each named model. It passes each call to the
`router` of its thread, which sends one that fits to the members, and runs any other on the original model. Each record
has one of the `threads`, which waits in that call. Only one runs at a time, so the code need not be thread-safe.

A function that cannot be split is a member itself; see `whole`.
"""
