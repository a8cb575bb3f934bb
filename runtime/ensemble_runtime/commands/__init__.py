"""The subcommands of `ensemble-runtime`, which pods and the toolkit start.

`table` declares each subcommand, and `messages` has its request and its result. The parser and the toolkit's client
are derived from that declaration. The other modules are the handlers.

- `base`, `table` and `messages` import no NumPy and no model library, because every command line imports them.
- The table names a handler as text, so a subcommand imports only what it runs.

This is the top layer: it may import every package except `integrations`.
"""
