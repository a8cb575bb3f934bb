"""The subcommands behind `ensemblectl doctor`, which check this machine, its GPUs and its engines."""
