"""`ensemblectl up`: serves a manifest on this machine."""
