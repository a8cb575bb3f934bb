"""What the benchmarks share: reports, load generators, servers, models and baselines."""
