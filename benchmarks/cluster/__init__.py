"""The operator, autoscaling, images and clusters of real nodes."""
