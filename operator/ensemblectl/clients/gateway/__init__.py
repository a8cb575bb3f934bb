"""Client of the Open Inference Protocol v2: discovery, inference and load generation."""
