"""Measures the latency, memory and interference of members, and checks their engines."""
