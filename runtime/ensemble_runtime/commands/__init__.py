"""The subcommands of `ensemble-runtime`, with their requests and results."""
