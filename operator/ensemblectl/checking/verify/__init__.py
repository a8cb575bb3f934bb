"""Verification of served predictions: against the members' libraries, and against the user's own predictions."""
