"""Device discovery and binding: NVIDIA GPUs (NVML and the CUDA driver) and CPU sets."""
