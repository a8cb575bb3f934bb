"""Model storage: the local cache, and downloads over HTTP and from object stores."""
