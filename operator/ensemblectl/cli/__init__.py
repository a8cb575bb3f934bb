"""The `ensemblectl` command line: it parses the arguments, calls one of the packages below, and prints the result.

- Only this package imports typer, and only it prints.
- A command imports its implementation when it runs, so that `--help` starts fast.

This is the top layer: it may import every package except `integrations`.
"""
