"""The processes of a replica, and the shared memory between them.

    client --> `gateway` --> `dispatch` --> `shm` --> `cells` --> `combiner` --> response

Transforms and saved programs run in `workers`, between `dispatch` and the cells.
`supervise` starts the processes and restarts them. The server carries a request to a program or to the members,
and carries the result back. What the result is, the layers below decide.

- Any process may die at any point. A request then still gets exactly one response.
- The supervisor and the gateway load no model, so a model that crashes takes down only its own process.
- The arena's layout is a function of the `RuntimeConfig`, so the processes agree on it without communicating.

It may import `programs` and the layers below that.
"""
