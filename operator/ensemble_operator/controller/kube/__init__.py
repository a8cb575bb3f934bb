"""Access to the Kubernetes API: client, watches, object cache and leader election."""
