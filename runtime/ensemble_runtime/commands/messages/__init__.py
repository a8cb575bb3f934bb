"""The requests and results of the subcommands. The toolkit imports them, so they must not import NumPy."""
