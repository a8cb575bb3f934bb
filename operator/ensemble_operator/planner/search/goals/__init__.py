"""One search for each kind of objective: `throughput`, `latency` and `fewest_devices`."""
