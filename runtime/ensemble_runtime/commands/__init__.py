"""The subcommands of `ensemble-runtime`, with their requests and results. The operator imports this package too."""
