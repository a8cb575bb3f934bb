"""Pickles the user's code without the members' weights, and finds what it captures and imports."""
