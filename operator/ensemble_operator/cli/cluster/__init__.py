"""Access to the Kubernetes API for the cluster commands."""
