"""The runtime's own overhead and features, measured with small models."""
