"""The quality and speed of the planner, and the accuracy of its predictions."""
