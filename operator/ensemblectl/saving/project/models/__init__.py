"""Finds the models that a project calls (`discovery`), and names them after their variables (`naming`)."""
