"""Stubs of NVIDIA libraries, on which the GPU tests run without a GPU."""
