"""Graph rewrites that expose parallelism in a recurrent model."""
