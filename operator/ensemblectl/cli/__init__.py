"""The `ensemblectl` command line."""
