"""The clients of other processes: a server's `gateway`, the `host` of the runtime's subcommands, and a `cluster`.

A failure of the other side reaches the caller as an `EnsembleError`. It may import only `util`.
"""
