"""`ensemblectl partition`: shows how a model would be split over two devices."""
