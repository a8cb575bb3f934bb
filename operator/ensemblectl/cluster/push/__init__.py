"""`ensemblectl push`: publishes the files and the environment of a local ensemble for a cluster."""
