"""Pure builders of planning problems, Kubernetes objects and runtime configurations."""
