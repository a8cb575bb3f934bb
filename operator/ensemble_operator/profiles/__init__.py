"""Latency and memory profiles by model digest, device type, precision and batch size."""
