"""Derives the `signature` from the runs of the sample, and from the `probes` that show which sizes may vary."""
