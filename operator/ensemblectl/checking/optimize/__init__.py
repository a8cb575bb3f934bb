"""`ensemblectl optimize`: finds the cheapest precisions, members and cascade."""
