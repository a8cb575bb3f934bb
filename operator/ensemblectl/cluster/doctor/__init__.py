"""`ensemblectl doctor`: the checks of this machine, and the pods that run them on the GPUs of a cluster."""
