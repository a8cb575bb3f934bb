"""The benchmarks. `make bench` lists them, and each one is a module to run with `python -m`."""
