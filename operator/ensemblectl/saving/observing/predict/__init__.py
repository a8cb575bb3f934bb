"""Finds the calls of `predict` that members can compute. The reference is that function, on the user's own objects.

1. `programs` runs a pickled copy, as a server will, and passes the calls of its models to the tracer.
2. `planning` chooses the calls that become members, and those that share their arguments.
3. `ensemble` presents them as the runs from which the observer derives any signature.
4. `routed_runs` runs the copy through the server's own router and tensors, which gives the stored requests.

`attempts` leads through these steps. If one fails or changes a result, every call stays on its own method.
"""
