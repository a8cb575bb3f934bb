"""Device discovery and binding: NVIDIA GPUs (NVML and the CUDA driver), CPU sets, and simulated devices."""
