"""Runs batches on CUDA streams, with or without CUDA graphs."""
