"""Turns what the user's last function returns or raises into the response of each record."""
