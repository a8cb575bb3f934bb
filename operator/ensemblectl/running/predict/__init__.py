"""`ensemblectl predict`: sends rows to a server, and summarizes the responses."""
