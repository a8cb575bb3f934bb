"""Model formats: the `ModelBackend` extension point, its registry and the built-in backends."""
